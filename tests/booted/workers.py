"""Following worker.md."""

import re
from pathlib import Path

from .job_queue import QUEUE_URL
from .machines import CLONE
from .sections import Section


class _WorkerSection(Section):
    def __init__(self, heading, suffix):
        super().__init__("worker.md", heading)
        self._suffix = suffix

    def filled_in(self, text):
        names = r"/etc/zkfence|/opt/worker|system/worker|(?<=[ =])worker(?!\S)"
        return re.sub(names, rf"\g<0>{self._suffix}", super().filled_in(text))


class Worker:
    """Each additional worker on a machine needs a ``suffix`` for its user, unit and directories."""

    def __init__(self, machine, store, suffix=""):
        self.machine, self.store = machine, store
        self.name = f"the {store.NAME} worker on {machine.name}"
        self._configure = _WorkerSection("Configure the worker", suffix)
        self._check = _WorkerSection("Check the worker", suffix)
        self._service = _WorkerSection("Keep the worker running", suffix)
        self._code = self._configure.span("/opt/")

    def install(self, zookeeper_machine):
        machine, page = self.machine, self._configure
        machine.run(page.block("sh"), CLONE)
        for heading, name in ((self.store.NAME, "job.py"), ("Write the worker", "worker.py")):
            machine.write(f"{self._code}/{name}", Section("worker.md", heading).block("python"))
        for name in ("ca.pem", "zookeeper-worker", "zookeeper-acl"):
            zookeeper_machine.copy(page.span(name), machine, page.span("/etc/"))
        self.store.admit(machine, page.span("/etc/"))
        common, *additions = page.blocks("text")
        addition = dict(zip(["PostgreSQL", "Redis", "Files"], additions, strict=True))[self.store.NAME]
        machine.write(page.span("worker.env"), common)
        machine.append(page.span("worker.env"), re.sub("DB_HOST|REDIS_HOST", self.store.machine.full_name, addition))
        machine.run(self._check.span("chown"))

    def check(self):
        block = self._check.block("sh").replace("zkfence check", "zkfence check --timeout 45s")  # for a busy computer
        output = self.machine.run(self._check.span("su "), stdin=block)
        findings, healthy, jobs = output.partition("Healthy.\n")
        assert healthy, output
        assert all(line.startswith("ok") for line in findings.splitlines()), output
        assert jobs.splitlines().count(self._check.span("done ")) == 2, output

    def run(self, command):
        """Run a command with the worker's user and settings."""
        [settings] = re.findall(r"^\(set .*", self._check.block("sh"), re.MULTILINE)
        return self.machine.run(self._check.span("su "), stdin=f"{settings}\n{command})")

    def start(self):
        """Fill in the queue and the slow work, which the page leaves to its reader, and start the unit."""
        machine, page = self.machine, self._service
        machine.write(f"{self._code}/queue_client.py", Path(__file__).with_name("queue_client.py").read_text())
        jobs = f"__import__('queue_client').jobs({QUEUE_URL!r}, {self.name!r}, {self.store.NAME!r})"
        machine.edit(f"{self._code}/worker.py", "in sys.stdin:", f"in {jobs}:")
        machine.edit(f"{self._code}/job.py", "  # do slow work here", "; __import__('time').sleep(0.2)")
        machine.write(page.span(".service"), page.block("text"))
        # On a busy computer the unit's check can time out, and systemd then starts the unit again.
        machine.run(f"{page.span('systemctl')} --no-block")

    def restart(self):
        unit = Path(self._service.span(".service")).name
        self.machine.run(f"systemctl stop {unit}; systemctl start --no-block {unit}")

    def check_log(self):
        log = self.machine.run(self._service.span("journalctl"))
        assert "done job-" in log, f"{self.name} logs nothing"
        assert "failed job-" not in log, f"{self.name} failed a job:\n{log.partition('failed job-')[2][:8000]}"
