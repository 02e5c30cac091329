"""Worker for test_recorded_run that appends lines to a fenced and an unfenced resource.

Reads commands from stdin. ``append N`` appends N lines to each and prints ``done``; without N, it never stops.
``hold`` reads both, prints ``holding``, and writes after the next input line, even if the locks were lost.
"""

import contextlib
import itertools
import sys
from pathlib import Path

import zkfence
from tests.tools.unfenced import Unfenced
from zkfence.verify import Recorder
from zkfence_receivers import FileReceiver, Refused


class Worker:
    def __init__(self, client: zkfence.Client, namespace: str, directory: Path, name: str) -> None:
        recorder = Recorder(directory / "history", name)
        stores = {"fenced": FileReceiver(directory / "fenced"), "control": Unfenced(directory / "control")}
        self._name = name
        self._lines = itertools.count(1)
        self._pairs = [
            (
                recorder.lock(zkfence.FencedLock(client, store, namespace=namespace)),
                recorder.receiver(receiver, store=store, appending=True),
            )
            for store, receiver in stores.items()
        ]

    def append(self) -> None:
        for lock, store in self._pairs:
            with lock as grant:
                grant.check()
                report = store.claim("r", grant)
                report.write((report.read() or b"") + self._line())

    def hold(self) -> None:
        late = []
        for lock, store in self._pairs:
            grant = lock.acquire()
            data = store.claim("r", grant).read() or b""
            late.append((store, data + self._line(), grant, grant.stamp("r")))
        print("holding", flush=True)
        sys.stdin.readline()
        for store, data, grant, stamp in late:
            with contextlib.suppress(zkfence.LockLost):
                grant.check()
            with contextlib.suppress(Refused):  # simulates a request that was already in flight
                store.apply_stamped("r", data, stamp)

    def _line(self) -> bytes:
        return f"{self._name} {next(self._lines)}\n".encode()


def main(hosts: str, namespace: str, directory: str, name: str) -> None:
    should_expire = name in ("zombie", "victim")  # the other workers must not lose their locks on a busy machine
    with zkfence.connect(hosts, session_timeout=4.0 if should_expire else 30.0) as client:
        worker = Worker(client, namespace, Path(directory), name)
        print("ready", flush=True)
        while line := sys.stdin.readline():
            command, _, rounds = line.strip().partition(" ")
            if command == "hold":
                worker.hold()
            else:
                for _ in range(int(rounds)) if rounds else itertools.count():
                    worker.append()
            print("done", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
