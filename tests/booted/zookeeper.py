"""Following setup-zookeeper.md, and the runbook that replaces one of its machines."""

import re

from .certificates import replace_certificate
from .commands import on_each, wait_until
from .sections import Section

_INSTALL = Section("setup-zookeeper.md", "Install ZooKeeper")
_START = Section("setup-zookeeper.md", "Start the servers")
_NAMESPACE = Section("setup-zookeeper.md", "Create the namespace")
_REPLACE = Section("upgrade-zookeeper.md", "Replacing a dead machine")
# The page's status command sends the same request, but starts Java, which is too expensive for frequent polling.
_STATUS = "(exec 3<>/dev/tcp/127.0.0.1/2181 && echo srvr >&3 && timeout 30 cat <&3)"


def install(machine):
    assert machine.run(_INSTALL.block("sh")).endswith(_INSTALL.span("Installed"))
    assert not machine.run("find /opt/zookeeper/ ! -user root"), "another user can replace the server's files"


def check_damaged_download_is_rejected(machine, release):
    intact = release.file.read_bytes()
    release.file.write_bytes(intact + b"\0")  # tar would accept this
    output = machine.run(f"set +e\n{_INSTALL.block('sh')}\nls /opt")
    release.file.write_bytes(intact)
    assert "did NOT match" in output, output
    assert "zookeeper" not in machine.run("ls /opt"), output


def _start(machines):
    settings, unit = _START.blocks("text")
    on_each(machines, install)
    on_each(machines, lambda machine: machine.run(_START.block("sh").replace("NUMBER", str(machine.number))))
    for machine in machines:
        machine.write(_START.span("zoo.cfg"), settings)
        machine.write(_START.span(".service"), unit)
        machine.open_ports(_START.ports())
        machine.run(_START.span("systemctl"))


def set_up(machines):
    """Start the servers. The first machine gets the passwords."""
    _start(machines)
    wait_for_quorum(machines)
    wait_for_quorum(machines, _START.span("zkServer.sh"))
    assert "LEADER ELECTION TOOK" in machines[0].run(_START.span("journalctl")), "ZooKeeper logs nothing"
    output = machines[0].run("\n".join(_NAMESPACE.blocks("sh")))
    assert _NAMESPACE.span("Created") in output, output


def start_replacement(machine, survivors):
    wait_for_quorum(survivors, _REPLACE.span("zkServer.sh"))
    _start([machine])
    wait_for_quorum([*survivors, machine], _START.span("zkServer.sh"))
    nodes = machine.run("/usr/share/zookeeper/bin/zkCli.sh -server 127.0.0.1:2181 ls /")
    assert "[zkfence, zookeeper]" in nodes, f"{machine.name} did not copy the leader's data:\n{nodes}"


def wait_for_quorum(machines, status=_STATUS):
    def modes():
        return sorted(re.findall(r"Mode: (\w+)", "\n".join(machine.run(f"{status} || :") for machine in machines)))

    expected = ["follower"] * (len(machines) - 1) + ["leader"]
    wait_until(lambda: modes() == expected, f"{len(machines)} ZooKeeper servers are in the quorum")


def wait_for_start(machine):
    wait_until(lambda: "New election" in _log(machine), f"ZooKeeper starts on {machine.name}")


def check_no_crash(machine):
    """The unit restarts a server that has crashed, so a later quorum does not rule out a crash."""
    before, crash, _ = _log(machine).partition("Main process exited")
    assert not crash, f"ZooKeeper crashed on {machine.name}:\n{before[-1500:]}"


def version(machine):
    """Return the version that the running server reports."""
    return re.search(r"Zookeeper version: ([\d.]+)", machine.run(_STATUS))[1]


def _log(machine):
    return machine.run(f"{_START.span('journalctl')} --boot")


def renew_certificates(machines):
    for machine in machines:
        replace_certificate(machine, _START, _START)
        wait_for_quorum(machines)
