"""A worker process of test_tokens_across_processes: several threads acquire and release one lock.

Reads lines from stdin: after ``run TIMES`` each thread holds the lock that often, and then one line of JSON is printed,
a list of ``[token, held from, held until]`` by the machine-wide monotonic clock.
"""

from __future__ import annotations

import json
import sys
import threading
import time

import zkfence


def contend(client: zkfence.Client, namespace: str, times: int, held: list[tuple[int, float, float]]) -> None:
    lock = zkfence.FencedLock(client, "a", namespace=namespace)
    for _ in range(times):
        with lock.acquire() as grant:
            held_from = time.monotonic()
            time.sleep(0.001)  # without it, the intervals are too short to overlap even without a lock
            held.append((grant.token, held_from, time.monotonic()))


def main(hosts: str, namespace: str, threads: int) -> None:
    with zkfence.connect(hosts, session_timeout=60.0) as client:
        print("ready", flush=True)
        for line in sys.stdin:
            times = int(line.removeprefix("run "))
            held: list[tuple[int, float, float]] = []
            contenders = [
                threading.Thread(target=contend, args=(client, namespace, times, held)) for _ in range(threads)
            ]
            for contender in contenders:
                contender.start()
            for contender in contenders:
                contender.join()
            print(json.dumps(held), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
