"""Worker process for test_tokens_across_processes, in which several threads contend for one lock.

For each ``run TIMES`` line on stdin, every thread acquires the lock that many times. The process then prints one line
of JSON, a list of ``[token, held from, held until]`` measured with the system-wide monotonic clock.
"""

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
            time.sleep(0.001)  # hold long enough that a broken lock would cause overlaps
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
