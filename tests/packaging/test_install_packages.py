"""Installing packages on a machine that is in use. The real apt and dpkg run in a temporary root directory."""

import hashlib
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from .conftest import ROOT

pytestmark = pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt")

TOOLS = "apt-get awk cat chmod diff dirname dpkg dpkg-deb dpkg-split find grep mkdir paste rm sed seq sh stat tar tr"
WANTS = "etc/systemd/system/multi-user.target.wants"


def program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


class Machine:
    def __init__(self, root):
        self.root = root
        for name in ("tools", "repo", "usr/sbin", "etc/apt/preferences.d", "etc/alternatives", "var/log/apt", WANTS):
            (root / name).mkdir(parents=True)
        for name in ("lib/apt/lists/partial", "cache/apt/archives/partial", "lib/dpkg/alternatives"):
            (root / "var" / name).mkdir(parents=True)
        (root / "etc/apt/apt.conf.d").mkdir()
        (root / "var/lib/dpkg/status").touch()
        (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] copy:{root}/repo ./\n")
        self.dpkg_options = [f"--root={root}", "--log=/dev/null", "--force-not-root,script-chrootless,bad-path"]
        (root / "apt.conf").write_text(
            f'Dir "{root}"; Dir::State::status "{root}/var/lib/dpkg/status"; DPkg::Path "{root}/tools";\n'
            'APT::Sandbox::User "root"; DPkg::Inhibit-Shutdown "false";\n'
            + "".join(f'DPkg::Options:: "{each}";\n' for each in self.dpkg_options)
        )
        for name in TOOLS.split():
            (root / "tools" / name).symlink_to(shutil.which(name))
        unit = f"{root}/{WANTS}/$2.service"
        self.stub("systemctl", f"case $1 in enable) : >{unit} ;; disable) rm {unit} ;; *) [ -e {unit} ] ;; esac")
        paths = f"--altdir {root}/etc/alternatives --admindir {root}/var/lib/dpkg/alternatives --log /dev/null"
        self.stub("update-alternatives", f'unset DPKG_ROOT; {shutil.which("update-alternatives")} {paths} "$@"')
        self.stub("dpkg-query", f'{shutil.which("dpkg-query")} --admindir={root}/var/lib/dpkg "$@"')

    def report_owner(self, owner):
        """Make every path appear to belong to USER:GROUP, because the tests cannot create accounts."""
        (self.root / "tools/stat").unlink()
        user, group = owner.split(":")
        self.stub("stat", f'[ -e "$3" ] && echo "$2" | sed "s/%U/{user}/; s/%G/{group}/"')

    def stub(self, name, text):
        program(self.root / "tools" / name, text)

    def run(self, *command, check=True):
        root = self.root
        environment = {"PATH": f"{root}/tools", "APT_CONFIG": root / "apt.conf", "ZKFENCE_TEST_ROOT": root}
        ran = subprocess.run(command, env=environment, input="", capture_output=True, text=True)
        assert (ran.returncode == 0) == check, ran.stdout + ran.stderr
        return ran

    def package(self, name, *fields, postinst="", programs=(), version=1, installed=False):
        """Add a package to the repository. Each of its programs prints its path."""
        tree, deb = self.root / f"sources/{name}_{version}", self.root / f"repo/{name}_{version}.deb"
        program(tree / "DEBIAN/postinst", postinst)
        (tree / "DEBIAN").chmod(0o755)
        for path in programs:
            program(tree / path, f"echo {path}")
        control = "\n".join([f"Package: {name}", f"Version: {version}", "Architecture: all", "Description: -", *fields])
        (tree / "DEBIAN/control").write_text(f"{control}\nMaintainer: -\n")
        self.run("dpkg-deb", "-Znone", "--build", tree, deb)
        with (self.root / "repo/Packages").open("a") as index:
            digest = hashlib.sha256(deb.read_bytes()).hexdigest()
            index.write(f"{control}\nFilename: {deb.name}\nSize: {deb.stat().st_size}\nSHA256: {digest}\n\n")
        if installed:
            self.run("dpkg", *self.dpkg_options, "--install", deb)

    def install(self, *packages, check=True):
        return self.run("sh", ROOT / "scripts/install-debian-packages.sh", *packages, check=check)

    @property
    def installed(self):
        rows = self.run("dpkg-query", "--list").stdout
        return {row.split()[1]: int(row.split()[2]) for row in rows.splitlines() if row.startswith("ii")}

    @property
    def enabled(self):
        return {path.stem for path in (self.root / WANTS).iterdir()}


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.mark.parametrize("has_mysql", [True, False])
def test_mariadb_is_unpacked_only_beside_mysql(machine, has_mysql):
    machine.package("mysql-server", installed=has_mysql)
    for name in ("libaio", "mariadb-common", "mariadb-client-core"):
        machine.package(name)
    programs = ["usr/sbin/mariadbd", "usr/bin/mariadb-install-db"]
    relations = ["Conflicts: mysql-server", "Depends: mariadb-common, libaio (>= 1)"]
    machine.package("mariadb-server-core", *relations, programs=programs)

    machine.install("mariadb-server-core", "mariadb-client-core")

    if has_mysql:
        assert set(machine.installed) == {"mysql-server", "libaio"}
        for path in programs:
            assert machine.run(machine.root / "opt/zkfence-mariadb" / path.split("/")[-1]).stdout == f"{path}\n"
    else:
        assert "mariadb-server-core" in machine.installed
        assert not (machine.root / "opt").exists()


def test_other_conflict_stops_before_any_change(machine):
    machine.package("heimdal-clients", installed=True)
    machine.package("krb5-user", "Conflicts: heimdal-clients")
    machine.package("rsync")

    message = machine.install("rsync", "krb5-user", check=False).stderr

    assert "Installing krb5-user would remove heimdal-clients" in message
    assert "container" in message
    assert set(machine.installed) == {"heimdal-clients"}


@pytest.mark.parametrize(
    ("package", "file", "advice"),
    [
        ("mariadb-server", "var/lib/mysql/ibdata1", "/var/lib/mysql"),
        ("etcd-server", "var/lib/etcd/member", "ZKFENCE_ETCD"),
        ("redis-server", "etc/redis/redis.conf", "ZKFENCE_REDIS_SERVER"),
        ("pgpool2", "etc/pcp.conf", "move your /etc/pcp.conf"),
        ("pgpool2", "etc/pgpool2/pool_passwd", "PATH"),
    ],
)
def test_package_is_not_installed_over_the_files_of_another_server(machine, package, file, advice):
    program(machine.root / file, "")
    machine.package(package)

    assert advice in machine.install(package, check=False).stderr
    assert machine.installed == {}


@pytest.mark.parametrize("directory", ["lib", "usr/lib"])
def test_dependency_does_not_replace_a_unit(machine, directory):
    unit = f"{directory}/systemd/system/postgresql@.service"
    program(machine.root / unit, "mine")
    machine.package("postgresql-common", programs=[unit])
    machine.package("pgbouncer", "Depends: postgresql-common")

    message = machine.install("pgbouncer", check=False).stderr

    assert f"your unit /{unit}" in message
    assert "ZKFENCE_PGBOUNCER" in message
    assert "mine" in (machine.root / unit).read_text()
    assert machine.installed == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    "package",
    [
        *("containerd", "docker.io", "etcd-server", "krb5-admin-server", "krb5-kdc", "mariadb-server", "nftables"),
        *("nginx-common", "pgbouncer", "pgpool2", "postgresql-common", "prometheus", "redis-server", "rsync"),
    ],
)
def test_every_unit_of_the_real_package_is_protected(machine, package):
    files = subprocess.run(["dpkg-query", "--listfiles", package], capture_output=True, text=True).stdout
    units = [Path(path) for path in re.findall(r"(?m)^.*/lib/systemd/system/[^/\n]+\.(?:service|socket|timer)$", files)]
    aliases = [alias for unit in units for alias in re.findall(r"(?m)^Alias=(\S+)", unit.read_text())]
    machine.package(package)
    # Docker is installed only on demand, so its names must not depend on this machine.
    known = {"containerd": ["containerd.service"], "docker.io": ["docker.service", "docker.socket"]}
    names = {*known.get(package, []), *aliases, *(unit.name for unit in units)}
    if not names:
        pytest.skip(f"needs the package {package}")

    for name in names:
        program(own := machine.root / "usr/lib/systemd/system" / name, "")
        assert name in machine.install(package, check=False).stderr
        own.unlink()


@pytest.mark.slow
def test_packaged_and_unrelated_units_are_no_obstacle(machine):
    for name in ("etcd.service", "nginx-backup.service"):
        program(machine.root / "usr/lib/systemd/system" / name, "")
    (machine.root / "lib").symlink_to("usr/lib")
    for version in (1, 2):
        units = ["lib/systemd/system/nginx.service"]
        machine.package("nginx-common", programs=units, version=version, installed=version == 1)
    machine.package("nginx", "Depends: nginx-common (>= 2)")

    machine.install("nginx")

    assert machine.installed == {"nginx": 1, "nginx-common": 2}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "path", "content", "owner", "mode", "harmless"),
    [
        ("redis-tools", "etc/redis", "6380.conf", "root:root", 0o755, False),
        ("redis-tools", "etc/redis", "", "root:root", 0o755, True),
        ("redis-tools", "var/log/redis", "", "app:app", 0o755, False),
        ("redis-tools", "var/log/redis", "log", "redis:adm", 0o750, True),
        ("redis-tools", "var/lib/redis", "", "UNKNOWN:root", 0o755, False),
        ("postgresql", "var/lib/postgresql", "data", "root:root", 0o755, True),
        ("postgresql", "var/lib/postgresql", ".psql_history", "UNKNOWN:UNKNOWN", 0o755, True),
        ("postgresql", "var/lib/postgresql", "PG_VERSION", "UNKNOWN:root", 0o700, False),
        ("postgresql", "var/lib/postgresql", "data", "app:app", 0o755, False),
        ("postgresql", "var/lib/postgresql", "data", "root:app", 0o750, False),
        ("postgresql", "var/log/postgresql", "log", "app:app", 0o755, False),
        ("postgresql", "var/log/postgresql", "log", "root:UNKNOWN", 0o775, True),
        ("prometheus", "var/lib/prometheus", "node-exporter", "root:root", 0o755, True),
        ("nginx-common", "var/log/nginx", "log", "app:app", 0o755, False),
    ],
)
def test_directory_is_an_obstacle_only_if_a_server_could_lose_it(
    machine, package, path, content, owner, mode, harmless
):
    (machine.root / path / content).mkdir(parents=True)
    (machine.root / path).chmod(mode)
    machine.report_owner(owner)
    machine.package("postgresql-common")
    machine.package(package, *(["Depends: postgresql-common"] if package == "postgresql" else []))

    message = machine.install(package, check=harmless).stderr

    assert (package in machine.installed) == harmless
    assert harmless or f"mode of /{path}." in message


@pytest.mark.parametrize(("needed", "owner", "harmless"), [(1, "app", True), (2, "app", False), (2, "UNKNOWN", True)])
def test_installed_redis_tools_take_directories_only_in_an_upgrade(machine, needed, owner, harmless):
    for version in (1, 2):
        machine.package("redis-tools", version=version, installed=version == 1)
    machine.package("redis-server", f"Depends: redis-tools (>= {needed})")
    (machine.root / "var/log/redis").mkdir()
    machine.report_owner(f"{owner}:adm")

    machine.install("redis-server", check=harmless)

    assert ("redis-server" in machine.installed) == harmless


@pytest.mark.slow
@pytest.mark.parametrize(
    ("series", "owner", "harmless"), [("10.11", "mysql", True), ("11.8", "mysql", False), ("10.11", "app", False)]
)
def test_mariadb_may_return_to_its_own_databases(machine, series, owner, harmless):
    for name in ("ibdata1", f"debian-{series}.flag"):
        program(machine.root / "var/lib/mysql" / name, "")
    machine.report_owner(f"{owner}:{owner}")
    machine.package("mariadb-server", version="1:10.11.6-1")

    message = machine.install("mariadb-server", check=harmless).stderr

    assert harmless or "the databases in /var/lib/mysql" in message


@pytest.mark.parametrize("has_systemd", [True, False])
@pytest.mark.parametrize("succeeds", [True, False])
def test_only_added_services_are_disabled(machine, has_systemd, succeeds):
    wants = machine.root / WANTS
    (wants / "etcd.service").touch()  # the user's own unit, whose program is not on the PATH
    machine.package("redis-server", postinst=f": >{wants}/redis-server.service", installed=True)
    machine.package("redis-server", version=2)
    machine.package("etcd-server")
    machine.package("nginx", postinst=f": >{wants}/nginx.service; {'true' if succeeds else 'false'}")
    program(leftover := machine.root / "etc/rc2.d/S01nginx", "")
    leftover.chmod(0o644)  # as after `apt remove nginx`
    if not has_systemd:
        (machine.root / "tools/systemctl").unlink()
        # Like Debian's deb-systemd-helper, the stub fails unless DPKG_MAINTSCRIPT_PACKAGE is set.
        machine.stub("deb-systemd-helper", f'[ -n "$DPKG_MAINTSCRIPT_PACKAGE" ] && rm {wants}/$2')
        machine.stub("update-rc.d", 'echo "update-rc.d $*"')

    ran = machine.install("redis-server", "etcd-server", "nginx", check=succeeds)

    assert machine.enabled == {"redis-server", "etcd"}
    assert has_systemd or "update-rc.d nginx disable" in ran.stdout
    assert machine.installed["redis-server"] == 1
    assert [*machine.root.rglob("policy-rc.d"), *machine.root.rglob("zkfence.conf")] == []


def test_default_java_is_kept(machine):
    for name, version in [("editor", 1), ("java", 8), ("java", 17)]:
        path = f"usr/lib/{name}-{version}"
        register = f"update-alternatives --install {machine.root}/tools/{name} {name} {machine.root / path} {version}"
        machine.package(f"{name}-{version}", programs=[path], postinst=register, installed=version < 17)

    machine.install("java-17")

    assert "java-17" in machine.installed
    assert machine.run("java").stdout == "usr/lib/java-8\n"
    assert "Status: auto" in machine.run("update-alternatives", "--query", "editor").stdout


def test_placeholder_for_my_cnf_is_not_kept(machine):
    link = machine.root / "my.cnf"
    for priority, name in enumerate(["my.cnf.fallback", "mariadb.cnf"]):
        register = f"update-alternatives --install {link} my.cnf {machine.root / name} {priority}"
        machine.package(name, programs=[name], postinst=register, installed=priority == 0)

    machine.install("mariadb.cnf")

    assert link.resolve().name == "mariadb.cnf"


def test_stopped_docker_ce_is_not_replaced(machine):
    for name in ("docker", "scripts"):
        shutil.copytree(ROOT / name, machine.root / name)
    machine.package("docker-ce", installed=True)
    machine.package("docker.io", "Conflicts: docker-ce")
    for name in ("debootstrap", "iptables"):
        machine.package(name)
    started = machine.root / "started"
    for name, text in {"id": "echo 0", "dockerd": "", "docker": f"[ -e {started} ]", "pidof": f": >{started}"}.items():
        machine.stub(name, text)

    machine.run("sh", machine.root / "docker/with-engine.sh", "docker")

    assert set(machine.installed) == {"docker-ce", "debootstrap", "iptables"}
