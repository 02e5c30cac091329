"""What the stores' listings of resources share.

A store lists in pages, and holds no connection, transaction or lock while the caller processes one. It may return
more than the prefix asks for, because `matching` makes the exact selection.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from ._health import RESOURCE
from .words import Mark, ReceiverError, check_name

PAGE_SIZE: Final = 1000


class Listed(NamedTuple):
    """A resource that has a mark.

    ``read_mark`` raises if the mark is unreadable, which must not keep the name out of a listing. It returns ``None``
    if the mark has been retired since. ``is_truncated`` means that ``resource`` is only the start of the name.
    """

    resource: str
    read_mark: Callable[[], Mark | None]
    is_truncated: bool = False


def check_resource_prefix(prefix: str) -> str:
    return prefix if prefix == "" else check_name(prefix, "prefix of a resource")


def matching(page: Iterable[Listed], prefix: str) -> Iterator[Listed]:
    """Yield the entries whose names can start with ``prefix``, except those of health checks."""
    for each in page:
        name = each.resource
        is_health_check = name == RESOURCE or name.startswith(f"{RESOURCE}-")
        if not is_health_check and (name.startswith(prefix) or (each.is_truncated and prefix.startswith(name))):
            yield each


class CannotList(ReceiverError):
    """The receiver does not support listing, as opposed to a listing that failed."""


def cannot_list(receiver: object) -> CannotList:
    return CannotList(
        "",
        f"{type(receiver).__name__} cannot list resources. Behind a gateway, open the store itself. In a custom "
        "receiver, implement resources()",
    )


def names_unknown(count: int, start: str) -> ReceiverError:
    return ReceiverError(
        "",
        f"the listing is complete except for {count} resources, of whose long names an earlier release of zkfence "
        f"stored only the start, such as {start!r}. Claiming such a resource records its name. `zkfence receiver "
        "list` shows them all",
    )
