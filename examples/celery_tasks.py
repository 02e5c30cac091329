"""A Celery task that writes under its caller's lock. For tasks that acquire locks, see orders/worker.py."""

import os
from pathlib import Path

from celery import Celery

from zkfence_receivers import RedisReceiver, StaleToken, Stamp, open_receiver

app = Celery("tasks", broker=os.environ["REDIS_URL"])


@app.task(acks_late=True, throws=(StaleToken,))  # idempotent, so it may be delivered twice
def import_part(delegate: str, part: str, feed: str) -> None:
    """Write one part. The holder claims first, so that the store knows its token even if ZooKeeper loses it::

    store.claim("catalog", grant)
    import_part.delay(grant.delegate().to_json(), "toys", feed)
    """
    with open_receiver(os.environ["REDIS_URL"], RedisReceiver) as store:
        catalog = store.claim("catalog", Stamp.from_json(delegate))
        with catalog.pipeline() as pipe:
            pipe.hset(catalog.key("parts"), part, Path(feed).read_bytes())
