"""Tests for the OpenTelemetry metrics and spans of locks and receivers, with the Prometheus exporter."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry, generate_latest

import zkfence
from tests.tools.waiting import eventually
from zkfence import telemetry
from zkfence_receivers import MemoryReceiver, StaleToken
from zkfence_receivers._shared import _listeners

ALERTS = Path(__file__).parents[2] / "docs" / "operations" / "alerts.yml"


class Telemetry:
    """In-memory collector for the metrics and spans of one test."""

    def __init__(self) -> None:
        self._registry = CollectorRegistry()
        self._spans = InMemorySpanExporter()
        self.meters = MeterProvider([PrometheusMetricReader(scope_info_enabled=False, registry=self._registry)])
        self.tracers = TracerProvider()
        self.tracers.add_span_processor(SimpleSpanProcessor(self._spans))

    def value(self, series: str) -> float:
        """Return the value of the first series with this prefix, or -1 if there is none."""
        found = re.findall(rf"^{re.escape(series)}.* (\S+)$", self.text, re.MULTILINE)
        return float(found[0]) if found else -1

    @property
    def text(self) -> str:
        return generate_latest(self._registry).decode()

    @property
    def spans(self) -> list[str]:
        return [span.name for span in self._spans.get_finished_spans()]


@pytest.fixture
def collector() -> Iterator[Telemetry]:
    collector = Telemetry()
    end = telemetry.start(
        group=lambda lock: lock.partition("-")[0], meter_provider=collector.meters, tracer_provider=collector.tracers
    )
    yield collector
    end()
    collector.meters.shutdown()


def test_metrics_and_spans_record_hold_loss_and_stale_write(zk: zkfence.Client, collector: Telemetry) -> None:
    store = MemoryReceiver()
    grant = zkfence.FencedLock(zk, "report-7").acquire()
    stamp = grant.stamp("report")
    held = 'zkfence_lock_hold_longest_seconds{zkfence_group="report"}'
    eventually(lambda: collector.value(held) > 0, "the lock is held")
    assert collector.value('zkfence_session_count{zkfence_session_state="connected"}') >= 1

    zk.delete(grant.path)
    lost = 'zkfence_lock_hold_duration_seconds_count{error_type="LockLost",zkfence_group="report"}'
    eventually(lambda: collector.value(lost) == 1, "the loss was counted")
    assert collector.value(held) == -1

    with zkfence.FencedLock(zk, "report-7") as newer:
        store.claim("report", newer)
        with pytest.raises(StaleToken):
            store.apply_stamped("report", b"late", stamp)
    refused = 'zkfence_request_duration_seconds_count{error_type="StaleToken",zkfence_action="write"'
    eventually(lambda: collector.value(refused) == 1, "the rejection is counted")
    eventually(lambda: "zkfence write" in collector.spans, "the span that follows the metric is exported")
    assert collector.spans == ["zkfence acquire", "zkfence acquire", "zkfence claim", "zkfence write"]

    for metric in re.findall(r"\bzkfence_(?!outbox)\w+_(?:seconds|count)\b", ALERTS.read_text(encoding="utf-8")):
        assert re.search(rf"^{metric}[{{ ]", collector.text, re.MULTILINE), metric


def test_gauges_stay_correct_when_events_are_dropped(
    zk: zkfence.Client, collector: Telemetry, monkeypatch: pytest.MonkeyPatch
) -> None:
    def longest(state: str, group: str) -> float:
        return collector.value(f'zkfence_lock_{state}_longest_seconds{{zkfence_group="{group}"}}')

    with zkfence.FencedLock(zk, "early-1"):
        eventually(lambda: longest("hold", "early") > 0, "the lock is held")
        monkeypatch.setattr(_listeners, "_MAX_QUEUED", 0)  # simulate a full event queue
    with zkfence.FencedLock(zk, "late-1"):
        assert longest("hold", "early") == longest("wait", "late") == -1
        assert longest("hold", "late") > 0
    assert longest("hold", "late") == -1
