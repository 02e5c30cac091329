"""A containerized worker for test_workers that holds a lock until it is lost and then reacquires it.

It prints JSON lines with each token and the times at which the grant was first and last valid.
"""

import json
import os
import time

from kazoo.security import OPEN_ACL_UNSAFE

import zkfence


def main() -> None:
    with (
        zkfence.exit_on_signals(),
        zkfence.connect(os.environ["ZOOKEEPER"], session_timeout=3.0, connect_timeout=120.0) as client,
    ):
        lock = zkfence.FencedLock(client, "believed", acl=OPEN_ACL_UNSAFE)
        while True:
            with lock.acquire() as grant:
                used = time.monotonic()  # all containers share this clock
                print(json.dumps({"token": grant.token, "since": used}))
                try:
                    while True:
                        now = time.monotonic()
                        grant.check()
                        used = now
                        time.sleep(0.001)
                except zkfence.LockLost:
                    print(json.dumps({"token": grant.token, "until": used}))


main()
