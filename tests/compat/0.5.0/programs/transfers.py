"""Redis changes under two locks. Usage: transfers.py URL, with ZKFENCE_ZK set."""

import sys
import uuid

import redis
import zkfence
from zkfence_receivers import RedisReceiver, StaleToken

MOVE = "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])"

assert zkfence.__version__
with zkfence.connect() as zk, redis.Redis.from_url(sys.argv[1]) as client:
    store = RedisReceiver(client, prefix=uuid.uuid4().hex)
    with zkfence.FencedLocks(zk, ["north", "south"]) as grants:
        north, south = (store.claim(name, grants[name]) for name in ("north", "south"))
        late_north, late_south = (store.claim(name, grants[name].delegate()) for name in ("north", "south"))
        keys = [north.key("bolts"), south.key("bolts")]
        with north.pipeline(also=[south]) as pipe:
            pipe.incrby(keys[0], 10)
            pipe.incrby(keys[1], 20)
        print(pipe.resend(), north.run_script(MOVE, keys, [3], also=[south]))
    with zkfence.FencedLock(zk, "south") as grant:
        store.claim("south", grant)
    try:
        late_north.run_script(MOVE, keys, [1], also=[late_south])
    except StaleToken as error:
        print(error.resource, client.mget(keys))
