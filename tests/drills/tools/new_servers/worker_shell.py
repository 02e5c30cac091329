"""The operator's shell on a worker's machine, from which the runbooks reach both ZooKeeper and the store."""

import re

from ..procedures import code_blocks, inline_code
from .common import run_in


class WorkerShell:
    """Logs in, and replaces the runbooks' example hosts and stores, as conventions.md says."""

    def __init__(self, machine):
        section = "conventions.md", "As a worker"
        [self._login] = code_blocks(*section)
        [hosts], [store] = inline_code(*section, "--zk [^`]+"), inline_code(*section, r'"\$\w+"')
        self._directory = machine.directory
        self._addresses = {
            **dict.fromkeys(["/etc/zkfence", "/opt/worker"], str(machine.directory)),
            **dict.fromkeys(['"host=db.example dbname=shop"', "/srv/reports"], store),
            " STORE ": f" {store} ",
            "--zk zk1:2181,zk2:2181,zk3:2181": hosts,
        }

    def run(self, block, values=None, *, status=0):
        return run_in(self._directory, f"{self._login}\n{block}", self._addresses | (values or {}), status=status)

    def access(self, page):
        """Run the health check at the end of a runbook, and return its line about ACLs."""
        [check] = inline_code(page, "Check the result", "zkfence check[^`]*")
        [line] = re.findall(r"(?m)^ *(\w+ +access .*)", self.run(f"{check} --timeout 45s"))  # for a busy machine
        return line
