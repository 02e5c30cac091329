"""A worker: ``python -m benchmarks._orders._worker HOSTS NAMESPACE POSTGRES_DSN REDIS_URL``.

Each input line is ``START STOP``, a range of orders. The response is a line of JSON with the resident memory in KiB.
"""

import json
import re
import sys
from pathlib import Path

import redis

import zkfence
from zkfence_receivers import PostgresReceiver, RedisReceiver


def main(hosts: str, namespace: str, dsn: str, url: str) -> None:
    with zkfence.connect(hosts) as zk, PostgresReceiver(dsn) as postgres, redis.Redis.from_url(url) as client:
        cache = RedisReceiver(client)
        for line in sys.stdin:
            for number in range(*map(int, line.split())):
                name = f"order-{number}"
                with zkfence.FencedLock(zk, name, namespace=namespace, temporary=True) as grant:
                    with postgres.transaction(name, grant) as connection:
                        connection.execute("INSERT INTO orders VALUES (%s, 'paid')", [number])
                    with cache.claim(name, grant).pipeline() as pipe:
                        pipe.incr("orders")
            memory = int(re.findall(r"VmRSS:\s*(\d+)", Path("/proc/self/status").read_text())[0])
            print(json.dumps({"memory": memory}), flush=True)  # noqa: T201  # responses are sent on stdout


if __name__ == "__main__":
    main(*sys.argv[1:])
