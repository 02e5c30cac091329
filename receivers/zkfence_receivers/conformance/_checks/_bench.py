"""Bench: a store under test, the receivers that were opened for it, and what is asked of every refusal."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from typing import Final

import pytest

from ..._receiver import Receiver, Reply, Request
from ...words import Action, Mark, Refused, Stamp, ZkfenceError
from .._blocking import behind, opened
from .._grant import Grant
from .._harness import HOOKS, Harness

Attempt = Callable[[], object]

# Classes whose errors retry helpers and connection pools repeat; looked up where their module is in use.
_RETRIED: Final = (
    ("redis.exceptions", "RedisError"),
    ("psycopg", "Error"),
    ("sqlite3", "Error"),
    ("sqlalchemy.exc", "SQLAlchemyError"),
    ("botocore.exceptions", "BotoCoreError"),
    ("botocore.exceptions", "ClientError"),
    ("urllib3.exceptions", "HTTPError"),
    ("requests.exceptions", "RequestException"),
    ("httpx", "HTTPError"),
)


class Bench:
    """``store`` is the receiver that most tests use; `open` makes others of the same store."""

    def __init__(self, harness: Harness, required: Collection[str]) -> None:
        self.harness = harness
        self._required = required
        self._receivers = ExitStack()
        self.store = self.open()

    def open(self) -> Receiver:
        """Another client's receiver; closed with the bench."""
        return self._receivers.enter_context(opened(self.harness.open))

    def renew(self) -> None:
        """Use a new receiver from now on, as after a restart: that of a store within the process is gone with it."""
        self.store = self.open()

    def close(self) -> None:
        self._receivers.close()

    def need(self, *hooks: str) -> None:
        """Skip the test where a hook is missing, loudly; fail where it is required."""
        for hook in hooks:
            reason = self.harness.missing(hook)
            if reason is None:
                continue
            if hook in self._required:
                pytest.fail(f"{hook} is required, but {reason}", pytrace=False)
            pytest.skip(f"NOT PROVEN {HOOKS[hook]}: {reason}")

    def data(self, resource: str = "r") -> bytes | None:
        return self.harness.data(resource)

    def state(self, resource: str = "r") -> tuple[Mark | None, bytes | None]:
        """Mark and data; the mark is read last, since a killed client's last request may still be under way."""
        data = self.harness.data(resource)
        return self.store.mark(resource), data

    def mark(self, resource: str = "r") -> Mark:
        """The mark, which is there."""
        mark = self.store.mark(resource)
        assert mark is not None
        return mark

    def perform(self, receiver: Receiver, request: Request) -> Reply:
        """Send ``request`` in the way of its kind; a block of the store's own operations through the hook."""
        if request.action is not Action.CHANGE:
            return receiver.perform(request)
        change = self.harness.change
        return change(behind(receiver), request.resource, request.stamp, request.payload) or Reply()

    def refused(self, attempts: Sequence[Attempt], error: type[Exception], resource: str = "r") -> None:
        """Each attempt raises exactly ``error``, with its values, and leaves mark and data as they were."""
        for number, attempt in enumerate(attempts):
            before = self.state(resource)
            with pytest.raises(error) as caught:
                attempt()
            assert type(caught.value) is error, f"attempt {number}: {caught.value!r}"
            assert self.state(resource) == before, f"attempt {number} was rejected but changed the store"
            check_error(caught.value)
            if isinstance(caught.value, Refused):
                assert (caught.value.resource, caught.value.mark) == (resource, before[0])

    def every_request(self, grant: Grant, late: Stamp) -> list[Attempt]:
        """Each kind of request on ``r``; ``late`` is the stamp of the raw ones."""
        return [
            lambda: self.store.claim("r", grant),
            lambda: self.store.adopt("r", grant),
            lambda: self.store.apply_stamped("r", b"wrong", late),
            lambda: self.store.apply_stamped("r", None, late),
        ]


def check_error(error: BaseException) -> None:
    """A receiver's error is one that nobody's retry helper repeats."""
    if not isinstance(error, ZkfenceError):
        return
    assert not isinstance(error, OSError), "errors must not subclass OSError, which callers retry"
    for module, name in _RETRIED:
        kind = getattr(sys.modules.get(module), name, None)
        assert kind is None or not isinstance(error, kind), (
            f"errors must not subclass {module}.{name}, which callers retry"
        )
