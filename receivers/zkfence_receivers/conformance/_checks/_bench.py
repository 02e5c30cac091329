"""The ``bench`` fixture's class, which opens receivers and provides common assertions."""

import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from typing import Final

import pytest

from ..._receiver import Receiver
from ..._request import Reply, Request
from ...words import Action, Mark, Refused, Stamp, ZkfenceError
from .._async_adapter import open_blocking, unwrap
from .._grant import Grant
from .._harness import HOOKS, Harness

Attempt = Callable[[], object]

# Exceptions that retry helpers and connection pools catch. Only modules that are already imported are checked.
_RETRIED_ERRORS: Final = (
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
    """The store under test. ``store`` is the default receiver, and `open` creates additional ones."""

    def __init__(self, harness: Harness, required: Collection[str]) -> None:
        self.harness = harness
        self._required = required
        self._receivers = ExitStack()
        self.store = self.open()

    def open(self) -> Receiver:
        """Open another receiver for the same store. It is closed with the bench."""
        return self._receivers.enter_context(open_blocking(self.harness.open))

    def renew(self) -> None:
        """Replace ``store`` with a new receiver. Restarting an in-process store invalidates the old one."""
        self.store = self.open()

    def close(self) -> None:
        self._receivers.close()

    def need(self, *hooks: str) -> None:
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
        """Return the mark and data. The mark is read last, because a killed client's request may still be in flight."""
        data = self.harness.data(resource)
        return self.store.mark(resource), data

    def mark(self, resource: str = "r") -> Mark:
        mark = self.store.mark(resource)
        assert mark is not None
        return mark

    def perform(self, receiver: Receiver, request: Request) -> Reply:
        """Send ``request`` to ``receiver``, using the harness's ``change`` hook for native transactions."""
        if request.action is not Action.CHANGE:
            return receiver.perform(request)
        change = self.harness.change
        return change(unwrap(receiver), request.resource, request.stamp, request.payload) or Reply()

    def refused(self, attempts: Sequence[Attempt], error: type[Exception], resource: str = "r") -> None:
        """Assert that each attempt raises exactly ``error``, with the right attributes, and changes nothing."""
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
        """Return four requests on ``r``: a claim and an adoption by ``grant``, a write and a deletion with ``late``."""
        return [
            lambda: self.store.claim("r", grant),
            lambda: self.store.adopt("r", grant),
            lambda: self.store.apply_stamped("r", b"wrong", late),
            lambda: self.store.apply_stamped("r", None, late),
        ]


def check_error(error: BaseException) -> None:
    if not isinstance(error, ZkfenceError):
        return
    assert not isinstance(error, OSError), "errors must not subclass OSError, which callers retry"
    for module, name in _RETRIED_ERRORS:
        kind = getattr(sys.modules.get(module), name, None)
        assert kind is None or not isinstance(error, kind), (
            f"errors must not subclass {module}.{name}, which callers retry"
        )
