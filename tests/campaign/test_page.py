"""Tests for the campaign's HTML report."""

from html.parser import HTMLParser
from pathlib import Path

from campaign._html import save_page
from campaign._metrics import Metrics
from campaign._nemesis import FAULT
from campaign._results import Results, RunInfo
from tests.tools.histories import HistoryBuilder
from zkfence.verify import check


class Page(HTMLParser):
    """A parsed report. ``text`` is the visible text, excluding plots."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.text = ""
        self.tags: list[str] = []
        self.addresses: list[str] = []
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.addresses += [value or "" for name, value in attrs if name in ("src", "href", "data", "action")]

    def handle_data(self, data: str) -> None:
        if self.tags[-1:] not in (["script"], ["style"]):
            self.text += data


def page(builder: HistoryBuilder, folder: Path, *complaints: str) -> Page:
    report = check(builder.history)
    results = Results(RunInfo({"seed": "7"}, complaints), Metrics.of(builder.history.operations, report))
    return Page(save_page(folder, results, builder.history.operations, report))


def record_sample_run(builder: HistoryBuilder) -> None:
    builder.grant(1)
    builder.add("nemesis", FAULT, resource="killed leader")
    builder.add("nemesis", FAULT, resource="a fault of an older version")
    builder.grant(2)
    builder.request("claim", 2)
    builder.request("write", 1, "fail", op=1, value="1:a", completion={"error": "StaleToken"})


def test_report_shows_verdict_counts_and_faults(tmp_path: Path) -> None:
    builder = HistoryBuilder()
    record_sample_run(builder)
    text = page(builder, tmp_path).text
    assert "Void" in text
    assert "2 faults of 2 kinds" in text
    assert "1 of 1 stale write" in text
    assert "0 violations" in text
    assert "killed leader" in text
    assert "a fault of an older version" in text


def test_report_shows_violations_with_evidence(tmp_path: Path) -> None:
    builder = HistoryBuilder()
    record_sample_run(builder)
    builder.grant(2, holder="other holder")
    text = page(builder, tmp_path, "worker-3 exited unexpectedly").text
    assert "2 violations" in text
    assert "token-unique" in text
    assert text.count("granted 1.2") == 2
    assert "worker-3 exited unexpectedly" in text


def test_html_in_names_is_escaped(tmp_path: Path) -> None:
    name = "<img src=x>&amp;"
    builder = HistoryBuilder()
    record_sample_run(builder)
    builder.add("nemesis", FAULT, resource=name)
    builder.request("write", 9, resource=f"{name}:page", op=1, value="1:x")  # token 9 was never granted
    actual = page(builder, tmp_path, name)
    assert actual.text.count(name) >= 4  # fault, store, violation, complaint
    assert "img" not in actual.tags


def test_report_has_no_external_resources(tmp_path: Path) -> None:
    builder = HistoryBuilder()
    record_sample_run(builder)
    assert page(builder, tmp_path).addresses == []


def test_interrupted_campaign_is_inconclusive_without_violations() -> None:
    builder = HistoryBuilder()
    record_sample_run(builder)
    results = Results(RunInfo({}, finished=False), Metrics.of(builder.history.operations, check(builder.history)))
    assert results.verdict.startswith("Interrupted")
    assert (results.violation_count, results.void) == (0, True)
