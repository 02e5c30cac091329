"""A blank Debian machine: a systemd-nspawn container with separate users, and the repository in /root/zkfence."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

from .commands import in_cgroup, on_each, shell, wait_until
from .network import BRIDGE, BRIDGE_ADDRESS, address_of, name_of

CLONE = "/root/zkfence"
_ENVIRONMENT = "HOME=/root LANG=C.UTF-8 DEBIAN_FRONTEND=noninteractive PATH=/usr/local/bin:/usr/sbin:/usr/bin"


class Machine:
    """``base`` is the directory that download.sh has built for a suite."""

    def __init__(self, number, base, disks, logs):
        self.number, self.full_name, self.address = number, name_of(number), address_of(number)
        self.name = self.full_name.partition(".")[0]
        self.root = disks / self.name
        self._base, self._tools, self._logs = base, base.parent / "tools", logs
        self._process = self._pid = self._link = self.enter = None
        self.install_system()

    def install_system(self):
        """Give the stopped machine a blank system. Only its name and address remain."""
        if self.root.exists():
            shutil.rmtree(self.root)
        shell(f"""cp -a {self._base}/root {self.root}; mkdir {self.root}{CLONE}
            git ls-files -z --cached --others --exclude-standard | tar -c --null -T - | tar -xC {self.root}{CLONE}""")
        files = {
            "hostname": self.name,
            # Debian's installer writes the 127.0.1.1 line.
            "hosts": f"127.0.0.1 localhost\n127.0.1.1 {self.full_name} {self.name}\n::1 localhost",
            "resolv.conf": f"nameserver {BRIDGE_ADDRESS}",
            "machine-id": os.urandom(16).hex(),
            "default/locale": "LANG=C.UTF-8",
            "pip.conf": "[global]\nno-index = true\nfind-links = /var/cache/wheels",
            "apt/apt.conf.d/offline": 'Acquire::Retries "0";',  # `apt update` only warns, and keeps its lists
            "dpkg/dpkg.cfg.d/fast": "force-unsafe-io",
        }
        for name, text in files.items():
            (self.root / "etc" / name).write_text(text + "\n")

    @property
    def is_running(self):
        return self._process is not None and self._process.poll() is None

    def boot(self):
        """Start the machine, which has no address until `connect`."""
        self._link = f"v{os.urandom(4).hex()}"  # the kernel may not have removed the last boot's link yet
        group = Path("/sys/fs/cgroup", self._link)
        group.mkdir()
        [libraries] = self._tools.glob("usr/lib/*/systemd")
        command = f"""env LD_LIBRARY_PATH={libraries} {self._tools}/usr/bin/systemd-nspawn --boot --keep-unit
            --directory={self.root} --private-users={(1000 + self.number) << 16} --private-users-ownership=auto
            --network-veth-extra={self._link}:eth0 --register=no --resolv-conf=off --timezone=off --link-journal=no
            --console=read-only"""
        console = self._logs / f"{self.name}.console"
        with console.open("a") as output:
            self._process = subprocess.Popen([*in_cgroup(group), *command.split()], stdout=output, stderr=output)
        init = group / "payload/init.scope/cgroup.procs"
        wait_until(lambda: not self.is_running or (init.exists() and init.read_text()), f"{self.name} boots")
        assert self.is_running, f"{self.name} did not boot:\n{console.read_text()[-3000:]}"
        self._pid = min(map(int, init.read_text().split()))
        # `su` stalls outside the machine's cgroup.
        self.enter = [*in_cgroup(init.parent), *f"nsenter --all --target {self._pid} env -i {_ENVIRONMENT}".split()]
        wait_until(lambda: self.run("systemctl is-active network.target || :") == "active", "the services start")

    def connect(self):
        shell(f"ip link set {self._link} master {BRIDGE} up")
        self.run(f"ip address add {self.address}/24 dev eth0; ip link set eth0 up")

    def unplug(self):
        shell(f"ip link set {self._link} nomaster")

    def stop(self, how=signal.SIGRTMIN + 4):
        """Send a signal to systemd, by default the one for an orderly shutdown."""
        os.kill(self._pid, how)
        wait_until(lambda: not self.is_running, f"{self.name} stops")

    def run(self, script, directory="/root", stdin=""):
        return shell(f"cd {directory}\n{script}", self.enter, stdin)

    def write(self, path, text):
        self.run(f"cat > {path}", stdin=text + "\n")

    def append(self, path, text):
        self.run(f"cat >> {path}", stdin=text + "\n")

    def edit(self, path, old, new):
        text = self.run(f"cat {path}")
        assert old in text, f"{path} does not contain {old!r}"
        self.write(path, text.replace(old, new))

    def copy(self, path, other, directory="/root"):
        other.run(f"umask 077; cat > {Path(path).name}", directory, self.run(f"cat {path}") + "\n")

    def open_ports(self, ports):
        """Drop every incoming connection, except to these ports and those of earlier calls."""
        rules = f"iif lo accept; ct state established,related accept; tcp dport {{ {', '.join(ports)} }} accept;"
        chain = f"chain input {{ type filter hook input priority filter; policy drop; {rules} }}"
        self.append("/etc/nftables.conf", f"table inet filter {{ {chain}; }}")
        self.run("systemctl enable nftables; systemctl restart nftables")

    def save_journal(self):
        if self.is_running and self.enter:
            (self._logs / f"{self.name}.journal").write_text(self.run("journalctl || :"))


def stop_hard(machines):
    """Cut the network and kill every process. Unlike a power cut, this keeps the page cache."""
    on_each(machines, Machine.unplug)
    on_each(machines, lambda machine: machine.stop(signal.SIGKILL))
