"""Objects that a SQLAlchemy session has loaded or changed before a block.

They are compared with the database instead of being expired: an expired attribute cannot be read under asyncio or
after the session is closed, and expiry drops pending changes.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from sqlalchemy import cast, event, inspect, literal, select, tuple_, types
from sqlalchemy.ext.mutable import Mutable
from sqlalchemy.orm import Session, aliased
from sqlalchemy.sql import ClauseElement

from ..words import ReceiverError
from ..words._errors import last_rejection
from ._block import Claim, same_value, stale_object

_BATCH: Final = 1000
_ROUNDED: Final = (types.Numeric, types.Float, types.Integer, types.Date, types.DateTime, types.Time)


class _Times(NamedTuple):
    """When a session's transaction began, and a time before which it has loaded none of its current values."""

    began: float = -math.inf
    loaded: float = -math.inf


def _times(session: Any) -> _Times:
    return getattr(session, "_zkfence_times", _Times())


@event.listens_for(Session, "after_transaction_create")
def _note_times(session: Any, transaction: Any) -> None:
    if transaction.parent is None:
        now = time.monotonic()
        keeps_values = session.identity_map and not session.expire_on_commit
        session._zkfence_times = _Times(now, _times(session).loaded if keeps_values else now)


@event.listens_for(Session, "detached_to_persistent")
def _note_unknown_age(session: Any, instance: object) -> None:
    session._zkfence_times = _Times(_times(session).began)


class LoadedObjects:
    """The objects of one session during one block."""

    def __init__(self, session: Any, claim: Claim) -> None:
        self._session = session
        self._claim = claim
        self._connection: Any = None
        self._pending: list[tuple[Any, str]] = []  # attributes that were changed before the block, until the flush
        self._attached: list[Any] = []  # detached objects that were added inside the block

    def reconcile(self, connection: Any) -> None:
        """With the mark locked: refresh outdated values, and raise `ReceiverError` if a change rests on one."""
        self._connection, session = connection, self._session
        if _times(session).began < last_rejection.get() and (session.new or session.dirty or session.deleted):
            raise ReceiverError(
                self._claim.resource,
                f"{self._claim.resource!r}: this session was not rolled back after an earlier LockLost or StaleToken, "
                "so its pending changes may belong to the rejected job. They were discarded. Call session.rollback() "
                "when you handle those errors",
            )
        instances = list(session.identity_map.values())  # strong references: the identity map has weak ones
        outdated = self._outdated(instances)
        if any(keys & state.committed_state.keys() for state, keys in outdated.items() if keys):
            session.flush()  # additions to an outdated collection are valid, but a refresh would drop them
        with session.no_autoflush:
            for state, keys in outdated.items():
                if not state.persistent:
                    continue
                if keys is None:
                    session.expire(state.object)
                else:
                    session.refresh(state.object, keys)
        self._pending = [(state, key) for state in map(inspect, session.dirty) for key in _changed(state)]

    def listeners(self) -> dict[str, Callable[..., None]]:
        return {
            "detached_to_persistent": lambda session, instance: self._attached.append(instance),
            "before_flush": self._before_flush,
            "do_orm_execute": self._before_query,
        }

    def check_pending(self) -> None:
        """Raise TypeError if the block has dropped a change that was made before it."""
        for state, key in self._pending:
            if key not in state.committed_state:
                raise TypeError(
                    f"{self._claim.resource!r}: the change to {state.class_.__name__}.{key} from before the block was "
                    "dropped by expire_all(), expire() or refresh(). Remove that call, since transaction() refreshes "
                    "outdated objects itself, or call flush() first"
                )

    def _before_query(self, query: Any) -> None:
        if query.is_column_load:
            self.check_pending()

    def _before_flush(self, *_: object) -> None:
        self.check_pending()
        self._pending = []
        deleted = self._session.deleted
        written = {id(each): each for each in self._attached if inspect(each).modified or each in deleted}
        for state, keys in self._outdated(written.values()).items():
            if unchanged := (keys or set()) - state.committed_state.keys():
                self._session.refresh(state.object, unchanged)
        self._attached = [each for each in self._attached if id(each) not in written]

    def _outdated(self, instances: Iterable[Any]) -> dict[Any, set[str] | None]:
        """The attributes that differ from the database; ``None`` for a deleted row. Raises on a conflict."""
        after_claim = _times(self._session).loaded >= self._claim.time
        deleted = self._session.deleted
        outdated: dict[Any, set[str] | None] = {}
        for mapper, states in self._batches(instances):
            rows = self._rows(mapper, states)
            # Current relationships are left alone, because a reload would drop the filter of contains_eager().
            related = {} if after_claim else self._related(mapper, states)
            for state in states:
                row = rows.get(state.identity) or self._row_by_inexact_key(mapper, state)
                if row is None:
                    if _changed(state):
                        raise stale_object(self._claim.resource, state.object, state.identity, ["it was deleted"])
                    if state.object not in deleted:
                        outdated[state] = None
                    continue
                keys = {key for key in row if key in state.dict and key not in state.committed_state}
                keys = {key for key in keys if not same_value(state.dict[key], row[key])}
                written = keys if state.object in deleted else state.committed_state.keys() & row.keys()
                conflicts = {key for key in written if self._conflicts(state, key, row[key], after_claim)}
                for key, members in related.items():
                    if key in state.dict and _members(state, key) != members[state.identity]:
                        if key not in state.committed_state or mapper.relationships[key].uselist:
                            keys.add(key)
                        elif state.attrs[key].history.deleted:
                            conflicts.add(key)
                if conflicts:
                    raise stale_object(self._claim.resource, state.object, state.identity, conflicts)
                if keys and state.object not in deleted:
                    outdated[state] = keys
        return outdated

    def _batches(self, instances: Iterable[Any]) -> Iterator[tuple[Any, list[Any]]]:
        by_mapper = defaultdict(list)
        for state in map(inspect, instances):
            if state.persistent and not state.dict.keys().isdisjoint(state.manager):
                by_mapper[state.mapper].append(state)
        for mapper, states in by_mapper.items():
            if self._is_fenced(mapper):
                for start in range(0, len(states), _BATCH):
                    yield mapper, states[start : start + _BATCH]

    def _is_fenced(self, mapper: Any) -> bool:
        return self._session.get_bind(mapper).engine is self._connection.engine

    def _rows(self, mapper: Any, states: list[Any]) -> dict[tuple[Any, ...], dict[str, Any]]:
        keys = [
            each.key
            for each in mapper.column_attrs
            if ("query_expression", True) not in each.strategy_key and any(each.key in state.dict for state in states)
        ]
        columns = [getattr(mapper.class_, key).label(None) for key in keys]
        found = self._fetch(mapper, states, select(*columns).select_from(mapper))
        return {identity: dict(zip(keys, values, strict=True)) for identity, values in found}

    def _row_by_inexact_key(self, mapper: Any, state: Any) -> dict[str, Any] | None:
        """An object that was inserted with "7" as its integer key keeps that identity."""
        return next(iter(self._rows(mapper, [state]).values()), None)

    def _related(self, mapper: Any, states: list[Any]) -> dict[str, dict[Any, set[Any]]]:
        """For each loaded relationship, the identities of its members by the identity of their parent."""
        related: dict[str, dict[Any, set[Any]]] = {}
        for each in mapper.relationships:
            loaded = [state for state in states if each.key in state.dict]
            if not loaded or each.lazy in ("dynamic", "write_only", "noload") or not self._is_fenced(each.mapper):
                continue
            target = aliased(each.entity.entity, flat=True)
            query = select(*_primary_key(each.mapper, target)).select_from(mapper)
            related[each.key] = defaultdict(set)
            for identity, member in self._fetch(mapper, loaded, query.join(target, getattr(mapper.class_, each.key))):
                related[each.key][identity].add(member)
        return related

    def _fetch(self, mapper: Any, states: list[Any], query: Any) -> Iterator[tuple[tuple[Any, ...], tuple[Any, ...]]]:
        """Pairs of identity and row. Runs on the connection, so that the session neither flushes nor filters."""
        key = _primary_key(mapper, mapper.class_)
        if len(key) == 1:
            wanted = key[0].in_([state.identity[0] for state in states])
        else:
            wanted = tuple_(*key).in_([state.identity for state in states])
        for row in self._connection.execute(query.add_columns(*key).where(wanted)):
            yield row[-len(key) :], row[: -len(key)]

    def _conflicts(self, state: Any, key: str, stored: object, after_claim: bool) -> bool:
        """Whether writing this attribute would overwrite a value that the session has not seen."""
        value = state.dict.get(key)
        if isinstance(value, ClauseElement) or hasattr(value, "__clause_element__"):
            return False  # the database computes it from the current row
        loaded = state.attrs[key].history.non_added()
        if not loaded:
            # Either it was never read, or it was changed in place, which destroys the value to compare.
            in_place = isinstance(value, dict | list | set | Mutable) and key not in state.expired_attributes
            if in_place and not after_claim:
                raise TypeError(
                    f"{self._claim.resource!r}: {state.class_.__name__}.{key} was changed in place and may have been "
                    "loaded before claim(), so a lost update could not be detected. Make the change inside the block, "
                    "or assign a new value"
                )
            return False
        if same_value(loaded[0], stored):
            return False
        # With expire_on_commit=False the session has the value that it wrote, which the database may have rounded.
        kind = state.mapper.column_attrs[key].expression.type
        if loaded[0] is None or not (self._connection.dialect.name == "postgresql" or isinstance(kind, _ROUNDED)):
            return True
        return not same_value(self._connection.scalar(select(cast(literal(loaded[0], kind), kind))), stored)


def _primary_key(mapper: Any, entity: Any) -> list[Any]:
    return [getattr(entity, mapper.get_property_by_column(column).key) for column in mapper.primary_key]


def _changed(state: Any) -> list[str]:
    return [key for key in state.committed_state if state.attrs[key].history.has_changes()]


def _members(state: Any, key: str) -> set[Any]:
    return {inspect(each).identity for each in state.attrs[key].history.non_added() if each is not None}
