"""Workload that transfers between two accounts in Redis, with `FencedLocks` and ``also=``.

A job writes values that it computed from a read, so only fencing prevents a lost update.
"""

import json
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, cast

from redis import RedisError

from zkfence_receivers import OutcomeUnknown, RedisHandle, RedisReceiver

from ._bank import POSTINGS_KEY, Posting, account_of, balance_key, random_amount
from ._context import Context
from ._transfer import lock_accounts

_TRANSFER: Final = """
for i = 1, 2 do
  redis.call('SET', KEYS[i], ARGV[i])
  redis.call('RPUSH', KEYS[3], ARGV[i + 2])
end
"""
_RETRIES: Final = 3


def _with_retries(send: Callable[[], object], resend: Callable[[OutcomeUnknown], object] | None) -> None:
    for left in range(_RETRIES if resend else 0, -1, -1):
        try:
            send()
            return
        except OutcomeUnknown as error:
            if not (resend and left):
                raise
            send = partial(resend, error)
            time.sleep(0.5)


def _send(handles: Sequence[RedisHandle], balances: Mapping[str, int], postings: Sequence[str], retry: bool) -> None:
    source, *also = handles
    if random.random() < 0.5:  # noqa: S311
        run = partial(source.run_script, _TRANSFER, [*balances, POSTINGS_KEY], [*balances.values(), *postings])
        _with_retries(partial(run, also=also), (lambda error: run(also=also, retry=error)) if retry else None)
        return
    pipe = source.pipeline(also=also)

    def send() -> None:
        with pipe:
            for key, balance in balances.items():
                pipe.set(key, balance)
            pipe.rpush(POSTINGS_KEY, *postings)

    _with_retries(send, (lambda _: pipe.resend()) if retry else None)


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    def read(account: str) -> int:
        return int(cast(Any, redis.get(balance_key(account))))

    def transfer() -> None:
        with lock_accounts(context, client) as grants, suppress(RedisError):
            name, token, amount = context.new_job(), int(grants[own].token), random_amount()
            # A delegate skips the client-side lock check, so only the store can reject a stale write.
            delegated = random.random() < 0.5  # noqa: S311
            # Faults overtake the program's own account, so in half of the jobs only also= protects it.
            changes = dict(zip(random.sample(list(grants), 2), (-amount, amount), strict=True))
            with context.journal.attempt(name, token):
                handles = [
                    store.claim(each, grants[each].delegate() if delegated else grants[each]) for each in changes
                ]
                balances = {balance_key(each): read(each) + change for each, change in changes.items()}
                context.slow_work(token)
                postings = [Posting(each, name, int(grants[each].token), change) for each, change in changes.items()]
                _send(handles, balances, [json.dumps(each) for each in postings], retry=not delegated)

    own = account_of(context.program)
    with context.options.connect() as client, context.redis() as redis:
        store = RedisReceiver(redis)
        yield transfer
