"""Detection of S3 lifecycle rules that would delete or archive marks or data."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

ARCHIVES: Final = frozenset({"GLACIER", "DEEP_ARCHIVE"})  # objects in these classes must be restored before reading
_LARGER_THAN_MARKS: Final = 2**16  # bytes


@dataclass(frozen=True, slots=True)
class Rule:
    """A lifecycle rule that affects objects larger than ``above`` bytes. ``effect`` is "removes" or "archives"."""

    name: str
    does: str
    above: int

    @property
    def takes_marks(self) -> bool:
        return self.above < _LARGER_THAN_MARKS


def worst_rule(rules: Iterable[Mapping[str, Any]], spared: int, prefix: str) -> Rule | None:
    """Return the rule that affects the smallest of the receiver's objects, or ``None`` if no rule applies.

    ``archive_minimum`` is the size in bytes below which a rule without a size filter does not archive objects.
    """
    ours, found = f"{prefix}/.zkfence/", []
    for rule in rules:
        chosen = rule.get("Filter", rule)
        chosen = chosen.get("And", chosen)
        where = chosen.get("Prefix") or ""
        overlaps = where.startswith(ours) or ours.startswith(where)
        if rule.get("Status") != "Enabled" or not overlaps or "Tag" in chosen or chosen.get("Tags"):
            continue  # the receiver's objects have no tags
        name, above = str(rule.get("ID", where)), chosen.get("ObjectSizeGreaterThan")
        if {"Days", "Date"} & rule.get("Expiration", {}).keys():
            found.append(Rule(name, "removes", above or 0))
        elif any(transition.get("StorageClass") in ARCHIVES for transition in rule.get("Transitions", [])):
            sized = above is not None or "ObjectSizeLessThan" in chosen
            found.append(Rule(name, "archives", (above or 0) if sized else spared))
    return min(found, key=lambda rule: rule.above, default=None)
