"""The option ``--above-store`` of the repair commands, which takes the cutoff from the stores' own tokens."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from zkfence_receivers.words import Token, ZkfenceError
from zkfence_receivers.words._refusals import with_margin

from .._admin._highest_tokens import StoredToken, StoreSurvey, survey, two_highest
from ._output import Output, fail
from ._stores import AddressError, StoreAdapter


class StoreCutoff:
    """The highest tokens of one namespace id in several stores. Exits with status 1 unless all could be read."""

    def __init__(self, stores: Sequence[StoreAdapter], namespace_id: str, output: Output) -> None:
        output.echo(f"Reading the marks and floors of namespace id {namespace_id}")
        self._surveys = [_survey(store, namespace_id, output) for store in stores]
        self._highest = two_highest(token for each in self._surveys for token in each.highest)
        if not self._highest:
            fail(
                f"No store has a mark or floor of namespace id {namespace_id}. No changes were made. Check the stores' "
                "URLs, and compare the id with the `lock` line of `zkfence receiver show`. If ZooKeeper was rebuilt, "
                "pass the stores' id to `zkfence namespace adopt`."
            )
        for label, found in zip(("highest", "runner-up"), self._highest, strict=False):
            output.echo(f"  {label:<10} {_describe(found)}")

    @property
    def above(self) -> Token:
        return with_margin(self._highest[0].token)

    def as_json(self) -> dict[str, Any]:
        stores = [{name: value for name, value in asdict(each).items() if name != "highest"} for each in self._surveys]
        highest = [each._asdict() | {"token": str(each.token)} for each in self._highest]
        return {"stores": stores, "highest": highest}


def _survey(store: StoreAdapter, namespace_id: str, output: Output) -> StoreSurvey:
    try:
        with store.open_read_only() as (receiver, where):
            found = survey(receiver, where, namespace_id)
    except (ZkfenceError, AddressError, ImportError) as error:
        fail(f"{store.url.where} could not be read completely. No changes were made. {type(error).__name__}: {error}")
    counts = f"marks: {found.marks:,}, floors: {found.floors:,}, marks of other ids: {found.foreign:,}"
    output.echo(f"  store      {where}: {counts}")
    if not found.highest:
        output.echo("             WARNING: this store has no token of the namespace. Is its URL the workers'?")
    return found


def _describe(found: StoredToken) -> str:
    what = "resource" if found.kind == "mark" else "the floor of the locks that start with"
    return f"token {found.token.dotted} of {what} {found.name!r} in {found.store}"
