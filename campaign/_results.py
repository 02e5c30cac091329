"""Campaign results, shared by the console output, the JSON file and the HTML report."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from zkfence.verify import HistoryError, Outcome

from ._metrics import STALE, Metrics
from ._programs._oracle import Audit
from ._programs._tally import Tally

FILE: Final = "results.json"


class Total(NamedTuple):
    name: str
    title: str
    value: int


@dataclass(frozen=True)
class RunInfo:
    """Information about a run that is not in its history.

    ``facts`` describes the run and the machine. ``complaints`` lists the failed final checks. ``finished`` is true if
    the run completed, including the final reads.
    """

    facts: Mapping[str, str]
    complaints: Sequence[str] = ()
    finished: bool = True

    def save(self, folder: Path) -> None:
        _write(folder / FILE, self.to_dict())

    def to_dict(self) -> dict[str, object]:
        return {"facts": dict(self.facts), "complaints": list(self.complaints), "finished": self.finished}

    @classmethod
    def load(cls, folder: Path) -> RunInfo:
        """Load the results file. Raise `OSError` if it is unreadable, or `HistoryError` if it is invalid."""
        try:
            document = json.loads((folder / FILE).read_text(encoding="utf-8"))
            return cls(document["facts"], document["complaints"], document["finished"])
        except (ValueError, KeyError, TypeError) as error:
            raise HistoryError(f"{folder / FILE} is not a valid campaign file") from error


@dataclass(frozen=True)
class Results:
    run_info: RunInfo
    metrics: Metrics
    programs: Mapping[str, Audit] = field(default_factory=dict)
    tally: Tally = field(default_factory=Tally)

    @property
    def violation_count(self) -> int:
        in_programs = sum(len(each.violations) for each in self.programs.values())
        return len(self.metrics.violations) + len(self.run_info.complaints) + in_programs

    @property
    def _untested(self) -> list[str]:
        return [name for name, each in self.programs.items() if not each.overtaken]

    @property
    def void(self) -> bool:
        """Whether the run is inconclusive."""
        return self.metrics.void or bool(self._untested or self.tally.missing) or not self.run_info.finished

    @property
    def totals(self) -> Sequence[Total]:
        metrics = self.metrics
        return (
            Total("grants", "grants", metrics.grants),
            Total("requests", "requests to receivers", metrics.requests),
            Total("writes", "acknowledged writes", metrics.written),
            Total("stale_writes", "stale writes attempted", len(metrics.stale)),
            Total("refused_as_stale", "requests rejected as stale", metrics.refused),
            Total("failed", "requests that failed for other reasons", metrics.failed),
            Total("unknown", "requests with an unknown outcome", metrics.unknown),
            Total("lost_by_control", "acknowledged lines lost by the unfenced control", len(metrics.lost)),
            *(Total(name, name, count) for name, count in self.tally.counts.items()),
        )

    @property
    def verdict(self) -> str:
        if self.violation_count:
            return count_of(self.violation_count, "violation")
        if not self.run_info.finished:
            return "Interrupted: no violations so far, but the final reads are missing"
        if self.metrics.void:
            return "Void: the unfenced control lost no data either, so this run is inconclusive"
        if self._untested:
            return f"Void: no holder was overtaken in {', '.join(self._untested)}"
        if self.tally.missing:
            return f"Void: these counts are zero: {', '.join(self.tally.missing)}"
        return "All guarantees held"

    @property
    def summary(self) -> str:
        """A short text summary of the main counts."""
        metrics = self.metrics
        return (
            f"Under {count_of(metrics.faults, 'fault')} of {count_of(len(metrics.recoveries), 'kind')}, workers were "
            f"granted locks {count_of(metrics.grants, 'time')} and sent {count_of(metrics.requests, 'request')} to "
            f"receivers, which rejected {self._refused}. {count_of(self.violation_count, 'violation')}; "
            f"the unfenced control lost {count_of(len(metrics.lost), 'acknowledged line')}."
        )

    @property
    def _refused(self) -> str:
        stale = self.metrics.stale
        others = Counter(each.outcome for each in stale if each.error != STALE)
        outcome_labels: dict[Outcome, str] = {
            "fail": "failed for another reason",
            "info": "had an unknown outcome",
            "ok": "were accepted",
        }
        exceptions = ", ".join(
            f"{others[outcome]:,} {label}" for outcome, label in outcome_labels.items() if others[outcome]
        )
        refused = f"{len(stale) - others.total():,} of {count_of(len(stale), 'stale write')}"
        return f"{refused} ({exceptions})" if exceptions else refused

    def save(self, folder: Path) -> None:
        metrics = self.metrics
        document = {
            **self.run_info.to_dict(),
            "void": self.void,
            "faults": {
                name: {"number": each.faults, "recovery_median": each.median, "recovery_worst": each.worst}
                for name, each in metrics.recoveries.items()
            },
            "latency": {
                store: {"requests": each.requests, "median": each.median, "p99": each.p99}
                for store, each in metrics.latencies.items()
            },
            "programs": {name: asdict(each) for name, each in self.programs.items()},
            **{name: value for name, _, value in self.totals},
            "violations": [f"{each.invariant}: {each.subject}: {each.explanation}" for each in metrics.violations],
        }
        _write(folder / FILE, document)


def count_of(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _write(path: Path, document: object) -> None:
    path.write_text(json.dumps(document, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
