"""Renders the demo as a timeline in the terminal."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import StrEnum
from typing import Final

from rich.box import ASCII2, SIMPLE_HEAD
from rich.console import Console, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.rule import Rule
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from zkfence_receivers import Token

from ._events import Clock, Event, EventKind, Heading, LateWrite, Lines, Reporter, Setup, Verdict, label_of
from ._store import StoreKind

_FRAMES_PER_SECOND: Final = 10
_ROW_DELAY: Final = 0.15  # seconds between rows on a terminal, only for readability

_CONCLUSION: Final = (
    "A lock cannot stop a paused worker from writing after its session expires. The store can: send the "
    "grant's token with every write, and claim before you read."
)
_CODE: Final = """\
with FencedLock(zk, "reports") as grant:
    report = store.claim("report-7", grant)  # now no older token can write
    report.write(extended(report.read()))"""
_UNEXPECTED: Final = "Unexpected result: there is a fault in the store, its receiver or this demo."
_NEXT: Final = 'Next: follow "Getting started" in the README to fence your own store.'

_GOOD: Final = "bold green"
_BAD: Final = "bold red"

_TIME_WIDTH: Final = 5
_MAX_LANE_WIDTH: Final = 27
_MIN_LANE_WIDTH: Final = 10
_SHADE_WIDTH: Final = 8


class Lane(StrEnum):
    """The timeline's columns, in order. The values are rich styles."""

    ZOOKEEPER = "yellow"
    A = "cyan"
    B = "magenta"
    STORE = "bright_blue"


type Cells = Mapping[Lane, Text]


class Timeline(Reporter):
    """A timeline with a lane for ZooKeeper, each worker and the store. Printed rows never change.

    On a terminal, an animated last row shows the current wait. Other output gets only plain lines.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._console = Console(highlight=False)
        # Test isatty() directly: CI logs force colour, but cannot show animations.
        self._is_animated = self._console.file.isatty() and not self._console.is_dumb_terminal
        self._ascii = self._console.options.ascii_only
        self._lanes = Lanes(self._console)
        self._store = ""
        self._lost: Lines = ()
        self._stopped: Lane | None = None

    @contextmanager
    def preparing(self, what: str) -> Iterator[None]:
        with self._animate(Spinner("line" if self._ascii else "dots", what)):
            yield

    def show_setup(self, setup: Setup) -> None:
        self._store = "files" if setup.kind is StoreKind.FILE else "Redis"
        table = Table.grid(padding=(0, 2))
        table.add_column(style="dim")
        for word, meaning in (
            ("ZooKeeper", setup.zookeeper),
            ("The store", setup.store),
            ("Sessions", f"expire when a worker is unresponsive for {setup.session_timeout:g} s"),
            ("1.2", "a fencing token: larger than that of every earlier holder of the lock"),
            ("mark", "the largest token that the store has seen"),
            ("[A1 B1]", "a report with one line of worker A and one of worker B"),
        ):
            table.add_row(Text(word), Text(meaning))
        self._show(Text("Two workers, one report, one lock.", "bold"), "", table)

    def act(self, heading: Heading) -> None:
        self._lost = ()
        names = {Lane.ZOOKEEPER: "ZooKeeper", Lane.A: "worker A", Lane.B: "worker B", Lane.STORE: self._store}
        self._show("", self._rule(f"Act {heading.number}: {heading.title}"), heading.introduction, "")
        self._show(self._lanes.row("s", {lane: Text(name, f"bold {lane}") for lane, name in names.items()}))

    @contextmanager
    def waiting(self, **lanes: str) -> Iterator[None]:
        texts = {Lane[name.upper()]: text for name, text in lanes.items()}
        with self._animate(_LiveRow(self._lanes, self._clock, texts, self._stopped)):
            yield

    def event(self, event: Event) -> None:
        if event.what is EventKind.RESUMED:
            self._stopped = None
        self._show(self._lanes.row(f"{event.at:.1f}", _cells_of(event, self._lost), shaded=self._stopped))
        if event.what is EventKind.STOPPED:
            self._stopped = Lane[event.worker]
        if event.error is not None:
            self._show(Padding(Text(event.error, "green"), (0, 0, 0, 6)))
        self._lost = event.lost
        if self._is_animated:
            time.sleep(_ROW_DELAY)

    def verdict(self, heading: Heading, verdict: Verdict) -> None:
        table = Table.grid(padding=(0, 2))
        table.add_row("The report holds", _listed(verdict.report))
        for what, lines in (("Acknowledged but lost", verdict.lost), ("Rejected but stored", verdict.leaked)):
            if lines:
                table.add_row(Text(what, _BAD), _listed(lines, _BAD))
        self._show("", table)
        if verdict.as_expected:
            self._show(Text.assemble(("As expected. ", _GOOD), (heading.conclusion, "bold")))
        else:
            expected = verdict.expected
            acknowledged, lost = ", ".join(expected.acknowledged), ", ".join(expected.lost) or "nothing"
            self._show(
                Text(
                    f"UNEXPECTED. A's late write should have been {expected.late_write}, {acknowledged} acknowledged, "
                    f"and {lost} lost.",
                    _BAD,
                )
            )

    def summary(self, verdicts: Sequence[tuple[Heading, Verdict]]) -> None:
        table = Table(box=ASCII2 if self._ascii else SIMPLE_HEAD, pad_edge=False)
        for column in ("Act", "A's late write", "Acknowledged but lost", "As expected"):
            table.add_column(column)
        for heading, verdict in verdicts:
            table.add_row(
                f"{heading.number}: {heading.title}",
                Text(verdict.late_write or "not sent", _GOOD if verdict.late_write is LateWrite.REFUSED else _BAD),
                _listed(verdict.lost, _BAD) if verdict.lost else Text("nothing", _GOOD),
                Text("yes", _GOOD) if verdict.as_expected else Text("NO", _BAD),
            )
        self._show("", self._rule("Results, read from the store"), table)
        if all(verdict.as_expected for _, verdict in verdicts):
            self._show(_CONCLUSION, "", Padding(Text(_CODE, "bold"), (0, 0, 0, 4)), "", _NEXT)
        else:
            self._show(Text(_UNEXPECTED, _BAD))

    def _rule(self, title: str) -> Rule:
        return Rule(Text(title, "bold"), align="left", style="dim")

    def _show(self, *what: RenderableType) -> None:
        self._console.print(*what, sep="\n")

    @contextmanager
    def _animate(self, row: RenderableType) -> Iterator[None]:
        if not self._is_animated:
            yield
            return
        with Live(row, console=self._console, refresh_per_second=_FRAMES_PER_SECOND, transient=True):
            yield


class _LiveRow:
    """A timeline row with a running clock."""

    def __init__(self, lanes: Lanes, clock: Clock, texts: Mapping[Lane, str], stopped: Lane | None) -> None:
        self._lanes = lanes
        self._stopped = stopped
        self._clock = clock
        self._cells = {lane: Text(text, f"dim {lane}") for lane, text in texts.items()}

    def __rich__(self) -> Text:
        return self._lanes.row(f"{self._clock():.1f}", self._cells, shaded=self._stopped)


class Lanes:
    """Lays out rows for the console's width, wrapping text that does not fit its lane."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._border, shade = ("| ", ":") if console.options.ascii_only else ("│ ", "▒")
        room = (console.width - _TIME_WIDTH - 1) // len(Lane) - len(self._border)
        self._width = max(_MIN_LANE_WIDTH, min(_MAX_LANE_WIDTH, room))
        self._shade = shade * _SHADE_WIDTH

    def row(self, time: str, cells: Cells, *, shaded: Lane | None = None) -> Text:
        """Render a row as tall as its tallest cell, without trailing spaces.

        ``shaded`` is the lane of a paused worker, which is shaded if it is empty.
        """
        columns = {lane: self._wrapped(cells.get(lane)) for lane in Lane}
        height = max(map(len, columns.values()))
        if shaded is not None and not columns[shaded]:
            columns[shaded] = [Text(self._shade, f"dim {shaded}")] * height
        return Text("\n").join(self._line(time if number == 0 else "", columns, number) for number in range(height))

    def _wrapped(self, cell: Text | None) -> list[Text]:
        return [] if cell is None else list(cell.wrap(self._console, self._width))

    def _line(self, time: str, columns: Mapping[Lane, list[Text]], number: int) -> Text:
        line = Text(f"{time:>{_TIME_WIDTH}} ", style="dim")
        for column in columns.values():
            cell = column[number].copy() if number < len(column) else Text()
            cell.truncate(self._width, pad=True)
            line = Text.assemble(line, (self._border, "dim"), cell)
        line.rstrip()
        return line


def _cells_of(event: Event, lost_before: Lines) -> Mapping[Lane, Text]:
    """Return each lane's text for an event. Lines in ``lost_before`` are not reported as lost again."""
    name, token = event.worker, _dotted(event.token)
    worker, zookeeper, store = Text(style=Lane[name]), Text(style=Lane.ZOOKEEPER), Text(style=Lane.STORE)
    match event.what:
        case EventKind.GRANTED:
            zookeeper.append(f"{name} holds {token}")
            worker.append("has the lock")
        case EventKind.QUEUED:
            zookeeper.append(f"{name} waits")
            worker.append("is queued")
        case EventKind.CLAIMED:
            worker.append("claims it")
            store.append(f"mark {_dotted(event.mark)}")
        case EventKind.READ:
            worker.append(f"reads {_brackets(event.found)}\ndrafts {_brackets(event.draft)}")
            if event.mark is not None and event.token is not None and event.mark < event.token:
                store.append(f"mark still {event.mark.dotted}")
        case EventKind.STAMPED:
            worker.append(f"stamps it {token}")
        case EventKind.STOPPED:
            worker.append("is stopped", "reverse")
        case EventKind.EXPIRED:
            zookeeper.append(f"{name} has expired")
        case EventKind.RESUMED:
            worker.append("wakes up", "reverse")
        case EventKind.WROTE | EventKind.REFUSED:
            worker.append(f"writes {_brackets(event.draft)}")
            if event.late:
                worker.append(" late", "bold")
            store.append_text(_refusal(event) if event.what is EventKind.REFUSED else _acceptance(event, lost_before))
        case EventKind.RELEASED:
            zookeeper.append("lock is free")
            worker.append("releases it")
    cells = {Lane.ZOOKEEPER: zookeeper, Lane[name]: worker, Lane.STORE: store}
    return {lane: cell for lane, cell in cells.items() if cell}


def _brackets(lines: Lines | None) -> str:
    """Abbreviate a report to its labels, such as ``[A1 B1]``."""
    return f"[{' '.join(label_of(line) for line in lines or ())}]"


def _acceptance(event: Event, lost_before: Lines) -> Text:
    text = Text(_brackets(event.report))
    if event.mark is not None:
        text.append(f"\nmark {_dotted(event.mark)}")
    for line in event.lost:
        if line not in lost_before:
            text.append(f"\n{label_of(line)} is lost!", _BAD)
    return text


def _refusal(event: Event) -> Text:
    return Text(f"rejects {_dotted(event.token)}:\nmark {_dotted(event.mark)}", _GOOD)


def _dotted(token: Token | None) -> str:
    return "none" if token is None else token.dotted


def _listed(lines: Lines, style: str = "") -> Text:
    return Text("\n".join(lines), style)
