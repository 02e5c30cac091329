"""A queue outside the machines, which delivers each job until it is acknowledged, and knows the correct balances."""

import threading
import time
from collections import Counter, defaultdict
from socketserver import ThreadingMixIn
from xmlrpc.server import SimpleXMLRPCServer

from .commands import wait_until
from .network import BRIDGE_ADDRESS

_PORT = 8000
QUEUE_URL = f"http://{BRIDGE_ADDRESS}:{_PORT}"
_REDELIVERY_DELAY = 10  # seconds
_DUPLICATE_EVERY = 7
_JOBS_PER_ACCOUNT = 25  # the balance must fit in 64 bits


class JobQueue(ThreadingMixIn, SimpleXMLRPCServer):
    daemon_threads = True

    def __init__(self):
        super().__init__((BRIDGE_ADDRESS, _PORT), logRequests=False)
        self.created, self.balances = Counter(), defaultdict(Counter)  # by store
        self._due = defaultdict(dict)  # by store: the time of each unacknowledged job's next delivery
        self._acknowledged = Counter()  # by worker
        self._lock, self._is_draining = threading.Lock(), False
        self.register_function(self.exchange)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def exchange(self, worker, store, finished):
        """Acknowledge one job, and return the next. An empty string stands for no job."""
        with self._lock:
            due, now = self._due[store], time.monotonic()
            if finished:
                due.pop(finished, None)
                self._acknowledged[worker] += 1
                if self._acknowledged[worker] % _DUPLICATE_EVERY == 0:
                    due[finished] = now
            job = next((job for job in due if due[job] <= now), "")
            if not job and not self._is_draining:
                job = self._create(store)
            if job:
                due[job] = now + _REDELIVERY_DELAY
            return job

    def _create(self, store):
        # Each job of an account adds another power of 4, so a lost job and a doubled one cannot cancel out.
        account, power = divmod(self.created[store], _JOBS_PER_ACCOUNT)
        self.created[store] += 1
        self.balances[store][f"a{account}"] += 4**power
        return f"job-{self.created[store]} a{account} {4**power}"

    def wait_for_progress(self, workers):
        goals = {worker.name: self._acknowledged[worker.name] + 10 for worker in workers}
        for name in goals:
            wait_until(lambda name=name: self._acknowledged[name] >= goals[name], f"{name} finishes ten more jobs")

    def drain(self):
        def is_empty():
            with self._lock:
                return not any(self._due.values())

        self._is_draining = True
        wait_until(is_empty, "every job is acknowledged")
