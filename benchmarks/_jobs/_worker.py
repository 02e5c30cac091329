"""A worker that runs one side's job. It reads a duration in seconds from each line of stdin, and responds in JSON."""

from __future__ import annotations

import json
import os
import sys
import time

from kazoo.client import KazooClient

import zkfence

from ._catalogue import STORES


def main(name: str, side: str, hosts: str, address: str) -> None:
    store = STORES[name](address)
    if side == "fenced":
        job = store.fenced(zkfence.connect(hosts))
    elif side == "kazoo":
        zk = KazooClient(hosts)
        zk.start()
        job = store.kazoo(zk)
    else:
        job = getattr(store, side)()
    for line in sys.stdin:
        if line.strip() == "total":
            print(json.dumps({"total": store.total(side)}), flush=True)  # noqa: T201
            continue
        jobs, start, cpu = 0, time.monotonic(), time.process_time()
        while (seconds := time.monotonic() - start) < float(line) or not jobs:
            job()
            jobs += 1
        print(json.dumps({"jobs": jobs, "seconds": seconds, "cpu": time.process_time() - cpu}), flush=True)  # noqa: T201


if __name__ == "__main__":
    main(*sys.argv[1:])
    os._exit(0)  # the servers are temporary, so nothing needs to be closed
