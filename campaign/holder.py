"""Lock holder for `campaign.bounds`: ``python -m campaign.holder HOSTS LOCK SESSION_TIMEOUT listens|calls``.

Prints ``holding`` after acquiring the lock. After losing it, prints the time of the notification (``listens``) or of
the last successful check (``calls``), both as a timestamp and in seconds after the lease deadline.
"""

import json
import os
import sys
import time

import zkfence
from zkfence import Grant
from zkfence._session import _lease

_POLL_INTERVAL = 0.002


def wait_for_notification(grant: Grant) -> tuple[float, float]:
    """Wait for the lock to be lost. Return the lease deadline and the time of the notification."""
    deadline = 0.0
    while not grant.lost.wait(0.05):
        deadline = _deadline(grant) or deadline
    return deadline, _lease.now()


def check_until_lost(grant: Grant) -> tuple[float, float]:
    """Call `Grant.check` until it fails. Return the lease deadline and the time of the last successful call."""
    deadline = passed = 0.0
    while True:
        deadline = _deadline(grant) or deadline
        started = _lease.now()
        try:
            grant.check()
        except zkfence.LockLost:
            return deadline, passed
        passed = started
        time.sleep(_POLL_INTERVAL)


def _deadline(grant: Grant) -> float | None:
    now = _lease.now()
    left = grant.remaining()
    return now + left if left else None


def _print_line(line: str) -> None:
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def main(hosts: str, name: str, session_timeout: float, mode: str) -> None:
    with (
        zkfence.exit_on_signals(),
        zkfence.connect(hosts, session_timeout=session_timeout) as client,
        zkfence.FencedLock(client, name).acquire() as grant,
    ):
        _print_line("holding")
        deadline, moment = (check_until_lost if mode == "calls" else wait_for_notification)(grant)
        _print_line(json.dumps({"late": moment - deadline, "moment": moment}))
        while True:
            time.sleep(1)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], float(sys.argv[3]), sys.argv[4])
