"""Copies the values of a Django instance, and later compares those copies with the instance's row."""

from __future__ import annotations

import array
import copy
import functools
import json
import pickle
from decimal import ROUND_HALF_UP, Context, Decimal
from typing import Any, NamedTuple

from django.db import models
from django.db.models.fields.files import FieldFile

from ._block import same_value
from ._interrupts import ignore_failure


class _Frozen(bytes):
    """A pickled snapshot of a standard container, unaffected by later in-place changes."""


class _File(NamedTuple):
    """A file field's value. The row is unchanged if it has the name of either file.

    ``FieldFile.save()`` renames the ``live`` object. A model often stores that name with ``update()``, to avoid a
    recursive ``save()``, and no hook sees that write.
    """

    copied: Any
    live: Any


def copy_values(instance: Any) -> dict[str, Any]:
    values: dict[str, Any] = vars(instance).copy()
    del values["_state"]
    if any(map(_changes_in_place, map(type, values.values()))):
        for field in instance._meta.concrete_fields:
            kind: type = type(values.get(field.attname))
            if _changes_in_place(kind):
                with ignore_failure:  # a value that cannot be copied is recorded as it is
                    values[field.attname] = _detached(values[field.attname])
    return values


@functools.lru_cache(maxsize=1024)
def _changes_in_place(kind: type) -> bool:
    """Cover the values of Django's JSON, array, hstore, binary, file, image, geometry and raster fields."""
    is_spatial = hasattr(kind, "ewkb") or hasattr(kind, "geotransform")  # importing those classes would need GDAL
    return is_spatial or issubclass(kind, (dict, list, tuple, bytearray, memoryview, FieldFile))


def _detached(value: Any) -> object:
    if isinstance(value, memoryview):
        return value if value.readonly else bytes(value)
    if type(value).__module__ in ("builtins", "collections"):
        return _Frozen(pickle.dumps(value))  # much faster than deepcopy(), but other classes may fail to unpickle
    if hasattr(type(value), "geotransform"):  # a raster can be neither copied cheaply nor compared
        bands = [(_nodata_of(band), bytes(band.data(as_memoryview=True))) for band in value.bands]
        return value.srid, value.geotransform, value.width, bands
    # A deep copy of a FieldFile would include its whole instance.
    return _File(copy.copy(value), value) if isinstance(value, FieldFile) else copy.deepcopy(value)


def _nodata_of(band: Any) -> str:
    """Return a raster band's ``nodata_value`` in the precision that PostGIS stores, as text so that NaN equals NaN."""
    value = band.nodata_value
    if value is not None and band.datatype(as_string=True) == "GDT_Float32":
        [value] = array.array("f", [value])
    return repr(value)


def has_changed(field: Any, instance: Any, stored: object) -> bool:
    """Return whether ``stored``, the field's value in the row, differs from the one in the instance's snapshot."""
    name, values = field.attname, instance._state.zkfence.values
    if name not in values or getattr(field, "auto_now", False) or getattr(field, "generated", False):
        return False
    if field.is_relation and vars(instance)[name] == stored:
        return False  # a related manager's add() updates both the row and the instance
    loaded = values[name]
    if _is_expression(vars(instance)[name]) or _is_expression(loaded):
        return False  # F("amount") + 1 does not depend on what was loaded
    if isinstance(loaded, _File):
        return not any(_matches(field, each, stored) for each in loaded)
    if _matches(field, loaded, stored):
        return False
    # A copy can differ from its original, as in the order of a set, so copy the row's value in the same way.
    kind: type = type(stored)
    with ignore_failure:
        return not (_changes_in_place(kind) and same_value(loaded, _detached(stored)))
    return True


def _is_expression(value: object) -> bool:
    # The lists of django-multiselectfield have this method, but are ordinary values.
    return hasattr(value, "resolve_expression") and not isinstance(value, list)


def _matches(field: Any, loaded: object, stored: object) -> bool:
    with ignore_failure:
        if isinstance(loaded, _Frozen):
            loaded = pickle.loads(loaded)  # noqa: S301  # pickled by this module
        return same_value(loaded, stored) or same_value(_as_stored(field, loaded), _as_stored(field, stored))
    return False


def _as_stored(field: Any, value: Any) -> object:
    """Normalize ``value`` as the database would. After ``save()``, an instance still has the unconverted value."""
    if isinstance(field, models.JSONField):
        return json.loads(json.dumps(value, cls=field.encoder))
    if getattr(field, "geom_type", None) == "RASTER":
        from django.contrib.gis.gdal import GDALRaster

        return _detached(GDALRaster(value)) if isinstance(value, dict) else value  # a row has the dict
    value = field.get_prep_value(value)
    if isinstance(value, memoryview):  # psycopg2 returns one that equals no bytes object
        return bytes(value)
    if isinstance(value, Decimal) and getattr(field, "decimal_places", None) is not None:
        return value.quantize(Decimal(10) ** -field.decimal_places, ROUND_HALF_UP, Context(field.max_digits))
    return value
