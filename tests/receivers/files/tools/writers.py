"""Processes that write to one resource concurrently: ``writers.py race|kill ROOT xattr|sidecar``.

*race*: 50 processes send claims and writes with mixed tokens. Prints a JSON list of the results,
``[token, action, accepted, invoked, returned]``, with times from the system-wide monotonic clock.

*kill*: kills a busy writer with SIGKILL 30 times, each time comparing the store with the acknowledged requests. Prints
the number of acknowledgements.
"""

import hashlib
import json
import os
import random
import select
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from zkfence_receivers import FileReceiver, Refused, Stamp
from zkfence_receivers._files._recovery import current_state
from zkfence_receivers._files._root import Keeping
from zkfence_receivers.words import Action, digest_of

RESOURCE: Final = "report"
WRITERS: Final = 50
TURNS: Final = 6

Outcomes = list[tuple[int, str, bool, float, float]]


def stamp(token: int, op: int) -> Stamp:
    return Stamp(token, "n/l", f"holder-{token}", op=op)


def open_store(root: str, keeping: str) -> FileReceiver:
    return FileReceiver(root, lock_timeout=60, _xattrs=Keeping(keeping) is Keeping.XATTR)


def payload_of(token: int, op: int) -> bytes:
    """Return a payload that identifies its request and is large enough to reveal a torn write."""
    head = f"{token} {op} ".encode()
    return head + hashlib.sha256(head).digest() * 4000


# The "race" command


def contend(store: FileReceiver, number: int) -> Outcomes:
    """Send claims and writes, and return the outcome and timing of each.

    Tokens increase with time, so that many are accepted. Each one is backdated by up to a quarter of the previous
    request's duration, so that many are also rejected, regardless of the machine's speed.
    """
    outcomes: Outcomes = []
    rng = random.Random(number)

    def send(token: int, action: str, request: Callable[[], object]) -> None:
        invoked, accepted = time.monotonic(), True
        try:
            request()
        except Refused:
            accepted = False
        outcomes.append((token, action, accepted, invoked, time.monotonic()))

    for turn in range(TURNS):
        *_, invoked, returned = outcomes[-1] if outcomes else (0.0, 0.002)
        age = rng.uniform(0, (returned - invoked) / 4)
        token = int((time.monotonic() - age) * 1e6) * 64 + number
        claim, write = stamp(token, 1), stamp(token, 2)
        if turn % 2:  # on even turns, write without claiming first
            send(token, "claim", partial(store.claim, RESOURCE, claim))
        send(token, "write", partial(store.apply_stamped, RESOURCE, b"%d" % token, write))
    return outcomes


def race(root: str, keeping: str) -> None:
    store = open_store(root, keeping)
    start_read, start_write = os.pipe()
    results = []
    for number in range(WRITERS):
        result_read, result_write = os.pipe()
        if os.fork() == 0:
            os.close(start_write)
            os.read(start_read, 1)  # start barrier: returns when the parent closes the pipe
            with os.fdopen(result_write, "w") as out:
                json.dump(contend(store, number), out)
            os._exit(0)
        os.close(result_write)
        results.append(result_read)
    os.close(start_write)
    outcomes = []
    for result in results:
        with os.fdopen(result) as lines:
            outcomes += json.load(lines)
    for _ in results:
        assert os.wait()[1] == 0
    print(json.dumps(outcomes))


# The "kill" command


def write_forever(store: FileReceiver, number: int, acknowledgements: int) -> None:
    """Claim and write twice in an endless loop, with clock-based tokens instead of a real lock."""
    while True:
        token = time.monotonic_ns() * 16 + number
        for op in (1, 2, 3):
            try:
                if op == 1:
                    store.claim(RESOURCE, stamp(token, op))
                else:
                    store.apply_stamped(RESOURCE, payload_of(token, op), stamp(token, op))
            except Refused:
                os.write(acknowledgements, f"{os.getpid()} 0 0\n".encode())
                break
            os.write(acknowledgements, f"{os.getpid()} {token} {op}\n".encode())


@dataclass
class Acknowledged:
    """The acknowledgements that the writers report through a shared pipe."""

    pipe: int
    count: int = 0
    highest: int = 0
    written: tuple[int, int] = (0, 0)
    active_pids: set[int] = field(default_factory=set)
    _rest: bytes = b""

    def read(self, seconds: float) -> None:
        """Process the acknowledgements that arrive within ``seconds``."""
        until = time.monotonic() + seconds
        while select.select([self.pipe], [], [], max(0, until - time.monotonic()))[0]:
            *lines, self._rest = (self._rest + os.read(self.pipe, 65536)).split(b"\n")
            for line in lines:
                pid, token, op = map(int, line.split())
                self.active_pids.add(pid)
                self.count += token > 0
                self.highest = max(self.highest, token)
                if op > 1:
                    self.written = max(self.written, (token, op))


def check(store: FileReceiver, acknowledged: Acknowledged) -> None:
    with store._locks.hold(f"{RESOURCE}.lock", RESOURCE) as lock:  # lock out the writers to get a consistent snapshot
        files = current_state(lock, store._files, store._root, RESOURCE)
        mark, data = files.mark, files.read()
    assert mark is not None
    assert mark.token >= acknowledged.highest, (mark, acknowledged)
    if data is None:
        assert acknowledged.written == (0, 0)
        return
    token, op = map(int, data.split(b" ", 2)[:2])
    assert data == payload_of(token, op), "the data is not one complete payload"
    assert token == mark.written
    assert (token, op) >= acknowledged.written, "an acknowledged write is lost"
    if mark.token == token:
        assert mark.op == op
        assert mark.digest == digest_of(Action.WRITE, data)


def kill(root: str, keeping: str) -> None:
    store = open_store(root, keeping)
    rng = random.Random(1)
    read_end, write_end = os.pipe()
    os.set_blocking(read_end, False)
    acknowledged = Acknowledged(read_end)
    writers: list[int] = []

    def start() -> None:
        pid = os.fork()
        if pid == 0:
            write_forever(store, os.getpid() % 16, write_end)
        writers.append(pid)

    try:
        for _ in range(3):
            start()
        for _ in range(30):
            victim = rng.choice(writers)
            deadline = time.monotonic() + 30
            while victim not in acknowledged.active_pids:
                assert time.monotonic() < deadline, "a writer gets nothing done"
                acknowledged.read(0.005)
            acknowledged.read(rng.uniform(0, 0.02))  # kill at a random time
            os.kill(victim, signal.SIGKILL)
            os.waitpid(victim, 0)
            writers.remove(victim)
            acknowledged.read(0)
            check(store, acknowledged)
            start()
    finally:
        for pid in writers:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    acknowledged.read(0)
    check(store, acknowledged)
    store.claim(RESOURCE, stamp(time.monotonic_ns() * 16, 1))  # removes the killed writers' temporary files
    ours = {path.name for path in (Path(root) / ".zkfence").iterdir()}
    assert ours == {"+store.lock", "+store.mark", f"{RESOURCE}.lock", f"{RESOURCE}.mark"}, ours
    print(acknowledged.count)


if __name__ == "__main__":
    {"race": race, "kill": kill}[sys.argv[1]](*sys.argv[2:])
