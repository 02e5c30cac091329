"""Client process of the receiver benchmark: ``python -m benchmarks._receivers._worker``.

The arguments select the benchmark class, the side and the store's location. Each input line ``run SECONDS SIZE`` writes
distinct payloads of that size for that long. The response is one line of JSON.
"""

from __future__ import annotations

import json
import os
import sys
import time
from importlib import import_module

from ._pair import Pair, Side, Write


def main(module: str, name: str, side: str, location: str, resource: str, shared: str) -> None:
    # Import only this store's module, because importing all drivers would add a second to the startup time.
    pair: Pair = getattr(import_module(module), name)()
    parsed_location = json.loads(location)
    if side == Side.FENCED:
        opened = pair.fenced(parsed_location, resource, shared=shared == "shared")
    else:
        opened = pair.unfenced(parsed_location, resource)
    with opened as write:
        for line in sys.stdin:
            _, seconds, size = line.split()
            sys.stdout.write(f"{json.dumps(_run(write, pair.per_write, float(seconds), int(size)))}\n")
            sys.stdout.flush()


def _run(write: Write, per_write: int, seconds: float, size: int) -> dict[str, float]:
    body = bytearray(os.urandom(size))
    number = 0
    cpu, started = time.process_time(), time.perf_counter()
    until = started + seconds
    while (now := time.perf_counter()) < until:
        number += 1
        body[:8] = number.to_bytes(8, "big")  # vary the payload, because a database may skip identical writes
        write(bytes(body))
    return {"writes": number * per_write, "seconds": now - started, "cpu": time.process_time() - cpu}


if __name__ == "__main__":
    main(*sys.argv[1:])
