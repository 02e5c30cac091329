"""Worker process that holds a lock on each of several ensembles and closes all sessions after a line on stdin.

It then exits at EOF.
"""

import os
import sys

import zkfence
from zkfence import FencedLock, _signals
from zkfence._client import _client


def main(namespace: str, *hosts: str) -> None:
    # Waiting for the unresponsive server would now outlast the test's limit, and a stall cannot abort the other close.
    _signals._SERVER_TIMEOUT = _client._GRACE = 40.0
    grants = [
        FencedLock(zkfence.connect(each, session_timeout=60.0), "a", namespace=namespace).acquire() for each in hosts
    ]
    closer = _signals.Closer()
    print("holding", len(grants), flush=True)
    sys.stdin.readline()
    closer.close_sessions(within=1.0)
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
