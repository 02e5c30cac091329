"""Following the runbook that upgrades ZooKeeper from Debian's package."""

import re

from . import zookeeper
from .commands import on_each, wait_until
from .sections import Section

_START = Section("setup-zookeeper.md", "Start the servers")
_UPGRADE = Section("upgrade-zookeeper.md", "Upgrading from Debian's package")
_STEPS = Section("upgrade-zookeeper.md", "Steps")
_DEBIAN_JARS = ("zookeeper", "netty-codec", "netty-resolver", "slf4j-simple")


def return_to_debians_package(machines):
    """Give the servers the state that the runbook starts from, and return their version."""
    classpath = ":".join(f"/usr/share/java/{name}.jar" for name in _DEBIAN_JARS)
    on_each(machines, lambda machine: machine.run("systemctl stop zookeeper; rm -r /opt/*zookeeper*"))
    for machine in machines:
        machine.edit(_START.span(".service"), "/opt/zookeeper/conf:/opt/zookeeper/lib/*", classpath)
    on_each(machines, lambda machine: machine.run("systemctl daemon-reload; systemctl start zookeeper"))
    zookeeper.wait_for_quorum(machines)
    [version] = set(on_each(machines, zookeeper.version))
    return version


def follow_runbook(machines, worker):
    """``worker`` runs the checks."""
    report = worker.run(_UPGRADE.block("sh"))
    assert re.search("^warning +server versions", report, re.MULTILINE), report
    assert re.search("^ok +agreement", report, re.MULTILINE), report

    _settings, unit = _START.blocks("text")
    on_each(machines, zookeeper.install)
    for machine in machines:
        machine.write(_UPGRADE.span(".service"), unit)
        machine.run(_UPGRADE.span("daemon-reload"))

    leader = _wait_for_all_servers(worker)
    for machine in sorted(machines, key=lambda machine: machine.full_name == leader):
        machine.run(_UPGRADE.span("systemctl stop"))
        machine.run(_UPGRADE.span("systemctl start"))
        _wait_for_all_servers(worker)

    report = worker.run(_UPGRADE.block("sh"))
    assert _UPGRADE.span("server versions") not in report, report
    assert re.search("^ok +agreement", report, re.MULTILINE), report


def _wait_for_all_servers(worker):
    """Repeat the runbook's check until it reports all servers, and return the leader's host name."""
    leaders = []

    def are_available():
        report = worker.run(f"{_STEPS.block('sh')} --timeout 45s || :")  # for a busy computer
        leaders.extend(re.findall(r"3 of 3 servers are available, the leader is ([^:]+)", report))
        return leaders

    wait_until(are_available, "the check reports all servers")
    return leaders[0]
