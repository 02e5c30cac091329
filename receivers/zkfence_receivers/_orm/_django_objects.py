"""Django instances that were loaded before the claim and are saved in a block.

Django remembers neither when an instance was loaded nor with which values, so both are recorded here for every
instance, from the import of this module on.
"""

from __future__ import annotations

import contextlib
import functools
import json
import pickle
import time
import warnings
from collections.abc import Collection, Sequence
from decimal import ROUND_HALF_UP, Context, Decimal
from typing import Any, Final

from django.db import connections, models, router
from django.db.models.signals import post_init, post_save, pre_save

from ._block import Claim, same_value, stale_object

claims: Final[dict[Any, Claim]] = {}  # by the Django connection that is in a block
_MUTABLE: Final = frozenset({dict, list})


class _Frozen(bytes):
    """A pickled dict or list, which the program may go on to change in place."""


class _Loaded:
    """An instance's values as the database had them, none older than ``time`` (monotonic seconds)."""

    __slots__ = ("time", "values")

    def __init__(self, values: dict[str, Any], at: float) -> None:
        self.values = values
        self.time = at

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()  # a cached instance must unpickle without zkfence


def _values(instance: Any) -> dict[str, Any]:
    values: dict[str, Any] = vars(instance).copy()
    del values["_state"]
    if not _MUTABLE.isdisjoint(map(type, values.values())):
        for field in instance._meta.concrete_fields:
            if type(values.get(field.attname)) in _MUTABLE:
                with contextlib.suppress(Exception):
                    values[field.attname] = _Frozen(pickle.dumps(values[field.attname]))
    return values


def _loaded(instance: Any) -> _Loaded | None:
    return getattr(instance._state, "zkfence", None) or None


def _fields(instance: Any, names: Collection[str] | None) -> list[Any]:
    return [
        field
        for field in instance._meta.concrete_fields
        if field.attname in vars(instance) and (names is None or field.name in names or field.attname in names)
    ]


def _remember(instance: Any, update_fields: Collection[str] | None = None, **_: object) -> None:
    values = _values(instance)
    if update_fields is None:
        instance._state.zkfence = _Loaded(values, time.monotonic())
    elif before := _loaded(instance):
        updated = {field.attname: values[field.attname] for field in _fields(instance, update_fields)}
        instance._state.zkfence = _Loaded(before.values | updated, before.time)


def _before_save(instance: Any, using: str, update_fields: Collection[str] | None, **_: object) -> None:
    _check([instance], using, update_fields)


def _check(instances: Sequence[Any], alias: str, names: Collection[str] | None) -> None:
    """Raise `ReceiverError` if saving these fields would overwrite a value that an instance has not seen."""
    claim = claims.get(connections[alias]) if claims else None
    if claim is None:
        return
    old = []
    for instance in instances:
        if instance._state.adding or instance.pk is None:
            continue
        if (loaded := _loaded(instance)) is None:
            warnings.warn(
                f"{claim.resource!r}: this {type(instance).__name__} was unpickled, or loaded before the receiver was "
                "created, so saving it may overwrite newer values. Call refresh_from_db() before you change it",
                RuntimeWarning,
                stacklevel=2,
            )
        elif loaded.time < claim.time and loaded.values.get(instance._meta.pk.attname, instance.pk) == instance.pk:
            old.append((instance, loaded.values))
    if not old:
        return
    model = type(old[0][0])
    rows = {row.pk: row for row in model._base_manager.using(alias).filter(pk__in=[each.pk for each, _ in old])}
    for instance, values in old:
        row = rows.get(model._meta.pk.to_python(instance.pk))
        if row is None:
            raise stale_object(claim.resource, instance, instance.pk, ["it was deleted"])
        if changed := [field.name for field in _fields(instance, names) if _conflicts(field, instance, values, row)]:
            raise stale_object(claim.resource, instance, instance.pk, changed)


def _conflicts(field: Any, instance: Any, values: dict[str, Any], row: Any) -> bool:
    name = field.attname
    if name not in values or getattr(field, "auto_now", False) or getattr(field, "generated", False):
        return False
    loaded, stored = values[name], vars(row)[name]
    if hasattr(vars(instance)[name], "resolve_expression") or hasattr(loaded, "resolve_expression"):
        return False  # F("amount") + 1 does not depend on what was loaded
    if isinstance(loaded, _Frozen):
        loaded = pickle.loads(loaded)  # noqa: S301  # pickled above
    return not same_value(loaded, stored) and not same_value(_as_stored(field, loaded), _as_stored(field, stored))


def _as_stored(field: Any, value: Any) -> object:
    """After ``save()`` an instance has the value that it wrote, which the database may have converted or rounded."""
    if isinstance(field, models.JSONField):
        return json.loads(json.dumps(value, cls=field.encoder))
    value = field.get_prep_value(value)
    if isinstance(value, Decimal) and getattr(field, "decimal_places", None) is not None:
        return value.quantize(Decimal(10) ** -field.decimal_places, ROUND_HALF_UP, Context(field.max_digits))
    return value


def _observe_methods_without_signals() -> None:
    plain_refresh, plain_bulk_update = models.Model.refresh_from_db, models.QuerySet.bulk_update
    plain_bulk_create = models.QuerySet.bulk_create

    @functools.wraps(plain_refresh)
    def refresh_from_db(self: Any, using: str | None = None, fields: Any = None, *args: Any, **options: Any) -> None:
        fields = None if fields is None else list(fields)
        plain_refresh(self, using, fields, *args, **options)
        _remember(self, fields)

    @functools.wraps(plain_bulk_update)
    def bulk_update(self: Any, objs: Any, fields: Any, *args: Any, **options: Any) -> Any:
        objs, fields = tuple(objs), list(fields or ())
        _check(objs, self._db or router.db_for_write(self.model, **self._hints), fields)
        count = plain_bulk_update(self, objs, fields, *args, **options)
        for instance in objs:
            _remember(instance, fields)
        return count

    @functools.wraps(plain_bulk_create)
    def bulk_create(self: Any, *args: Any, **options: Any) -> Any:
        created = plain_bulk_create(self, *args, **options)
        for instance in created or ():
            _remember(instance)
        return created

    models.Model.refresh_from_db = refresh_from_db
    models.QuerySet.bulk_update = bulk_update
    models.QuerySet.bulk_create = bulk_create


post_init.connect(_remember)
post_save.connect(_remember)
pre_save.connect(_before_save)
_observe_methods_without_signals()
