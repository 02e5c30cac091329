"""Redis scripts and pipelines with several locks held. Usage: stock.py URL, with ZKFENCE_ZK set."""

import sys
import uuid

import redis
import zkfence
from zkfence_receivers import RedisReceiver, RetryableError

SELL = "return redis.call('HINCRBY', KEYS[1], 'bolts', -ARGV[1])"

with zkfence.connect() as zk, redis.Redis.from_url(sys.argv[1]) as client:
    store = RedisReceiver(client, prefix=uuid.uuid4().hex)
    with zkfence.FencedLocks(zk, ["north", "south"]) as grants:
        north, south = (store.claim(name, grants[name]) for name in ("north", "south"))
        late = store.claim("north", grants["north"].delegate())
        with north.pipeline(undo_limit=4096) as first, south.pipeline() as second:
            first.hset(north.key("stock"), "bolts", 10)
            second.hset(south.key("stock"), "bolts", 20)
        print(first.results, second.resend(), south.run_script(SELL, [south.key("stock")], [3], retry=None))
    with zkfence.FencedLock(zk, "north") as grant:
        store.claim("north", grant)
    try:
        late.run_script(SELL, keys=[late.key("stock")], args=[1])
    except RetryableError as error:
        print(type(error).__name__, error.resource, client.hget(late.key("stock"), "bolts"))
