"""The main program of a demo worker process.

It reads JSON commands from stdin, one per line, and writes a response to each on stdout. The first line is its
`WorkerConfig`. It exits immediately at EOF, which means that the demo has exited.
"""

from __future__ import annotations

import json
import logging
import os
import queue
import sys
import threading
from collections.abc import Callable
from typing import IO, Any, Final, TypeAlias

from zkfence import FencedLock, Grant, Stamp, ZkfenceError
from zkfence._config._settings import load
from zkfence._connect import open_client
from zkfence_receivers import Handle, StaleToken

from ._events import Lines, body_of, lines_of
from ._store import Assignment, Store, open_store

Answer: TypeAlias = "dict[str, Any]"


class Program:
    """A worker's state and command handlers. Each handler returns the fields of its response."""

    def __init__(self, assignment: Assignment, lock: FencedLock, store: Store) -> None:
        self._resource = assignment.resource
        self._lock = lock
        self._store = store
        self._grant: Grant | None = None
        self._handle: Handle | None = None
        self._stamp: Stamp | None = None
        self._draft: Lines = ()
        self.orders: Final[dict[str, Callable[..., Answer]]] = {
            "acquire": self._acquire,
            "claim": self._claim,
            "read": self._read,
            "peek": self._peek,
            "stamp": self._take_stamp,
            "write": self._write,
            "put": self._put,
            "send": self._send,
            "release": self._release,
        }

    def _acquire(self) -> Answer:
        self._grant = self._lock.acquire()
        return {"token": str(self._grant.token), "path": self._grant.path}

    def _claim(self) -> Answer:
        self._handle = self._store.receiver.claim(self._resource, self._granted)
        return {}

    def _read(self, line: str) -> Answer:
        """Read the report through the claim's handle, and draft a version with ``line`` appended."""
        assert self._handle is not None
        return self._drafted(self._handle.read(), line)

    def _peek(self, line: str) -> Answer:
        """Like `_read`, but bypass the receiver and need no claim."""
        return self._drafted(self._store.peek(self._resource), line)

    def _take_stamp(self) -> Answer:
        """Stamp the next write now, to simulate a request that is already in flight when the worker is paused."""
        self._stamp = self._granted.stamp(self._resource)
        return {}

    def _write(self) -> Answer:
        """Write the draft through the claim's handle."""
        assert self._handle is not None
        self._handle.write(body_of(self._draft))
        return {}

    def _put(self) -> Answer:
        """Write the draft without fencing, bypassing the receiver."""
        self._store.put(self._resource, body_of(self._draft))
        return {}

    def _send(self) -> Answer:
        """Write the draft with the stamp that was taken earlier."""
        assert self._stamp is not None
        self._store.receiver.apply_stamped(self._resource, body_of(self._draft), self._stamp)
        return {}

    def _release(self) -> Answer:
        self._granted.release()
        return {}

    @property
    def _granted(self) -> Grant:
        assert self._grant is not None
        return self._grant

    def _drafted(self, body: bytes | None, line: str) -> Answer:
        found = lines_of(body)
        self._draft = (*found, line)
        return {"found": found, "draft": self._draft}


def _obey(program: Program, order: dict[str, Any]) -> Answer:
    do = program.orders[order.pop("do")]
    try:
        return {"done": True, **do(**order)}
    except StaleToken as error:
        return {"done": False, "refused": f"StaleToken: {error}"}
    except ZkfenceError as error:
        return {"done": False, "failed": f"{type(error).__name__}: {error}"}


def _listen(orders: queue.SimpleQueue[str]) -> None:
    """Queue the lines of stdin. Runs in a thread, so that EOF is noticed even while the worker waits for the lock."""
    for line in sys.stdin:
        orders.put(line)
    os._exit(0)


def _tell(answers: IO[str], answer: Answer) -> None:
    answers.write(json.dumps(answer) + "\n")
    answers.flush()


def main() -> None:
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # keep stray output of libraries out of the responses
    logging.basicConfig(stream=sys.stderr, level=logging.INFO)
    orders: queue.SimpleQueue[str] = queue.SimpleQueue()
    threading.Thread(target=_listen, args=(orders,), daemon=True).start()

    assignment = Assignment.from_json(orders.get())
    settings = {"hosts": assignment.hosts, "session_timeout": assignment.session_timeout}
    with (
        open_store(assignment.store) as store,
        open_client(load(settings, environment=assignment.use_environment)) as zk,
    ):
        lock = FencedLock(zk, assignment.lock, namespace=assignment.namespace, info=assignment.name)
        program = Program(assignment, lock, store)
        _tell(answers, {"done": True})
        while (order := json.loads(orders.get()))["do"] != "leave":
            _tell(answers, _obey(program, order))


if __name__ == "__main__":
    main()
