"""Detection of S3 lifecycle rules that would delete or archive marks or data."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

ARCHIVE_CLASSES: Final = frozenset({"GLACIER", "DEEP_ARCHIVE"})  # unreadable until restored
_MAX_POINTER_SIZE: Final = 2**16  # bytes


@dataclass(frozen=True, slots=True)
class Rule:
    """A lifecycle rule that affects objects larger than ``above`` bytes. ``effect`` is "removes" or "archives"."""

    name: str
    effect: str
    above: int

    @property
    def affects_marks(self) -> bool:
        return self.above < _MAX_POINTER_SIZE


def worst_rule(rules: Iterable[Mapping[str, Any]], archive_minimum: int, prefix: str) -> Rule | None:
    """Return the rule that affects the smallest of the receiver's objects, or ``None`` if no rule applies.

    ``archive_minimum`` is the size in bytes below which a rule without a size filter does not archive objects.
    """
    base, found = f"{prefix}/.zkfence/", []
    for rule in rules:
        chosen = rule.get("Filter", rule)
        chosen = chosen.get("And", chosen)
        where = chosen.get("Prefix") or ""
        overlaps = where.startswith(base) or base.startswith(where)
        if rule.get("Status") != "Enabled" or not overlaps or "Tag" in chosen or chosen.get("Tags"):
            continue  # the receiver's objects have no tags
        name, above = str(rule.get("ID", where)), chosen.get("ObjectSizeGreaterThan")
        if {"Days", "Date"} & rule.get("Expiration", {}).keys():
            found.append(Rule(name, "removes", above or 0))
        elif any(transition.get("StorageClass") in ARCHIVE_CLASSES for transition in rule.get("Transitions", [])):
            sized = above is not None or "ObjectSizeLessThan" in chosen
            found.append(Rule(name, "archives", (above or 0) if sized else archive_minimum))
    return min(found, key=lambda rule: rule.above, default=None)
