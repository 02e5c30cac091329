"""A queue and a supervisor for the worker of docs/start/worker.md, which behave as that page requires."""

import queue
import random
import subprocess
import sys
import threading
from collections import Counter
from contextlib import suppress

from tests.tools.waiting import TIMEOUT, eventually

ACCOUNT = "shared"


class JobQueue:
    """Delivers each job until a worker reports it as done or failed, and restarts workers that exit."""

    def __init__(self, machine, workers):
        self._machine = machine
        self._pending = queue.Queue()
        self._closed = threading.Event()
        self._starting = threading.Lock()
        self.amounts, self.done, self.failed, self.exits = {}, set(), [], []
        self.acknowledgements_to_lose = 0
        self.processes = [None] * workers
        self._logs = [machine.directory / f"{slot}.log" for slot in range(workers)]
        self._threads = [threading.Thread(target=self._supervise, args=[slot]) for slot in range(workers)]

    def __enter__(self):
        for log, thread in zip(self._logs, self._threads, strict=True):
            log.touch()
            thread.start()
        return self

    def __exit__(self, kind, *exception):
        with self._starting:
            self._closed.set()
        for process in filter(None, self.processes):
            process.kill()
        for thread in self._threads:
            thread.join()
        if kind:
            print(self.log()[-5000:])

    def submit(self, count=1, amount=None):
        for _ in range(count):
            job = f"job-{len(self.amounts)}"
            self.amounts[job] = amount or random.randrange(10**9, 10**12)  # a lost and a doubled job differ
            self._pending.put(job)

    def drain(self):
        eventually(lambda: self.failed or len(self.done) == len(self.amounts), "all jobs are done", 3 * TIMEOUT)
        assert not self.failed

    def log(self, slot=None):
        return "".join(log.read_text() for log in (self._logs if slot is None else [self._logs[slot]]))

    def retries(self):
        """Count the errors after which a worker started its job again."""
        lines = [line for line in self.log().splitlines() if line.startswith("WARNING:root:job ")]
        return Counter(line.partition(": ")[2].partition("(")[0] for line in lines)

    def _supervise(self, slot):
        while process := self._start(slot):
            with suppress(BrokenPipeError), process:
                self._deliver(process)
            self.exits.append(process.wait())
            self._closed.wait(0.5)

    def _start(self, slot):
        with self._starting, self._logs[slot].open("a") as log:
            if self._closed.is_set():
                return None
            self.processes[slot] = subprocess.Popen(
                [sys.executable, "worker.py"],
                cwd=self._machine.directory,
                env=self._machine.environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,  # a paused process can get its whole process group a SIGHUP
            )
            return self.processes[slot]

    def _deliver(self, process):
        while process.poll() is None:
            try:
                job = self._pending.get(timeout=0.1)
            except queue.Empty:
                continue
            with suppress(BrokenPipeError):
                print(job, ACCOUNT, self.amounts[job], file=process.stdin, flush=True)
            outcome = process.stdout.readline().split()[:2]
            if outcome == ["failed", job]:
                self.failed.append(job)
            elif outcome != ["done", job]:
                self._pending.put(job)
                return
            elif self.acknowledgements_to_lose > 0:
                self.acknowledgements_to_lose -= 1
                self._pending.put(job)
            else:
                self.done.add(job)
