"""A worker whose names are all enum members. Usage: enums.py KIND ADDRESS, with ZKFENCE_ZK set.

It reads one command per line, and prints the result or the class of the error.
"""

import sys
from enum import Enum

import zkfence
import zkfence_receivers as receivers

kind, address = sys.argv[1:]


class Name(str, Enum):
    LOCK = "report"
    RESOURCE = "daily/report"
    PREFIX = "shop"
    KEY = "s3cret"
    ADDRESS = address


def open_store():
    match kind:
        case "files":
            return receivers.FileReceiver(Name.ADDRESS)
        case "sqlite":
            return receivers.SqliteReceiver(Name.ADDRESS)
        case "postgres":
            return receivers.PostgresReceiver(Name.ADDRESS, schema=Name.PREFIX)
        case "mysql":
            return receivers.MySQLReceiver(Name.ADDRESS, lock_timeout=2, idle_timeout=1)
        case "http":
            return receivers.HttpReceiver(Name.ADDRESS, key=Name.KEY)
        case "redis":
            import redis

            return receivers.RedisReceiver(redis.Redis.from_url(address), prefix=Name.PREFIX)
        case "s3":
            import boto3

            return receivers.S3Receiver(boto3.client("s3"), Name.ADDRESS, prefix=Name.PREFIX, durability="asserted")
        case "google":
            from tests.receivers.object_store.tools.google import google_store

            return receivers.ObjectStoreReceiver(google_store(int(address), "bucket"), prefix=Name.PREFIX)


if kind == "gateway":
    import uvicorn

    sys.exit(uvicorn.run(receivers.gateway(receivers.FileReceiver("served"), key=Name.KEY), port=0))

with zkfence.connect() as zk, open_store() as store:
    if kind in ("postgres", "mysql"):
        store.migrate()
    for line in sys.stdin:
        try:
            if line == "write late\n":
                store.apply_stamped(Name.RESOURCE, b"0", late)
            else:
                with zkfence.FencedLock(zk, Name.LOCK) as grant:
                    report = store.claim(Name.RESOURCE, grant)
                    result = int(report.read() or 0) + 1
                    report.write(b"%d" % result)
                    late = grant.stamp(Name.RESOURCE)
        except zkfence.ZkfenceError as error:
            result = type(error).__name__
        print(result, flush=True)
