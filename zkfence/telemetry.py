"""OpenTelemetry metrics and spans for locks and receivers.

See ``zkfence docs monitoring`` for the list of metrics and the Prometheus setup.
"""

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from zkfence_receivers._shared import _fork, _gauges, _listeners

from . import _errors, _logging, events
from ._session import _session

try:
    from opentelemetry import metrics, trace
except ImportError as error:
    raise ImportError("telemetry needs OpenTelemetry: pip install 'zkfence[metrics]'") from error

__all__ = ["start"]

# Histogram buckets in seconds. Locks are held for milliseconds to hours. Requests use OpenTelemetry's database buckets.
_LOCK_BUCKETS: Final = (0.001, 0.01, 0.1, 1.0, 10.0, 60.0, 600.0, 3600.0)
_REQUEST_BUCKETS: Final = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0)
# Seconds that `_ForkCheck` waits for the first scrape of a forked child before it warns. Prometheus considers a series
# stale after five minutes, so a working setup scrapes more often than that.
_SCRAPE_TIMEOUT: Final = 300.0

_log: Final = _logging.get_logger()

_Attributes = dict[str, str]
_Callback = Callable[[metrics.CallbackOptions], Iterable[metrics.Observation]]


def start(
    *,
    group: Callable[[str], str] | None = None,
    meter_provider: metrics.MeterProvider | None = None,
    tracer_provider: trace.TracerProvider | None = None,
) -> Callable[[], None]:
    """Start reporting metrics and spans to OpenTelemetry. Call it once; it returns a function that stops reporting.

    To limit cardinality, lock and resource names appear only in spans. ``group`` maps a lock name to one of a few
    groups, reported in the metric attribute ``zkfence.group``. The providers default to OpenTelemetry's global ones.

    A scrape endpoint reports only its own process. If your server forks workers, call ``start()`` in each worker after
    the fork, with a meter provider that pushes its metrics, for example over OTLP. Call the returned function before
    you shut that provider down, so that the last events are counted. At a normal interpreter exit, the returned
    function is called automatically.
    """
    meter = metrics.get_meter("zkfence", meter_provider=meter_provider)
    spans = _Spans(trace.get_tracer("zkfence", tracer_provider=tracer_provider))
    counts = _Metrics(meter, group or (lambda _: ""))

    def on_event(event: events.Event) -> None:
        counts.on_event(event)
        spans.on_event(event)

    class Listener(_listeners.Listener):
        def put(self, event: events.Event) -> None:
            counts.track(event)
            super().put(event)

    stop_listening = _listeners.attach(Listener(on_event))

    def stop() -> None:
        atexit.unregister(stop)
        stop_listening()
        counts.stop()

    # atexit runs its hooks in reverse order. An OpenTelemetry provider that was created before this call has already
    # registered the hook for its final export. stop() therefore runs first, and that export includes the last events
    # and the gauges that `_Metrics.stop` has reset.
    atexit.register(stop)
    return stop


class _ForkCheck:
    """Logs one warning in a forked child whose metrics never reach Prometheus, because only its parent is scraped.

    OpenTelemetry has no API that shows whether metrics are being exported. This class treats the child's metrics as
    exported in two cases: they have been collected since the fork, or the child has a thread that serves or pushes
    them.
    """

    def __init__(self) -> None:
        self._parent_serves = False
        # In a forked child, the time.monotonic() after which the next event checks whether to warn. None if this
        # process was not forked, its metrics have been collected, or the check has already run.
        self._deadline: float | None = None
        os.register_at_fork(before=self._before_fork)
        _fork.after_fork(self._after_fork)

    def _before_fork(self) -> None:
        # The thread that prometheus_client.start_http_server() starts has "serve_forever" in its name.
        self._parent_serves = _has_thread("serve_forever")

    def _after_fork(self) -> None:
        # If the parent ran prometheus_client's HTTP server, scrapes go to the parent, because threads do not survive a
        # fork. There is then no scrape to wait for, so check at the first event. Otherwise the application may serve
        # the metrics on one of its own routes, which this child handles too, so allow time for a scrape.
        self._deadline = time.monotonic() + (0.0 if self._parent_serves else _SCRAPE_TIMEOUT)

    def on_collect(self) -> None:
        _fork.notice_fork()
        self._deadline = None

    def on_event(self) -> None:
        deadline = self._deadline
        if deadline is None or time.monotonic() < deadline:
            return
        self._deadline = None
        exports = _has_thread("serve_forever") or _has_thread("PeriodicExportingMetricReader")
        if "opentelemetry.exporter.prometheus" in sys.modules and not exports:
            _log.warning(
                "the metrics of forked process %d are not exported: a scrape endpoint reports only its own process. "
                "Push them from each process instead; see `zkfence docs monitoring`",
                os.getpid(),
            )


def _has_thread(name: str) -> bool:
    return any(name in thread.name for thread in threading.enumerate())


# Create this on import, not in start(): its hooks must be registered before the fork, and an application may call
# start() only afterwards, in the child.
_fork_check: Final = _ForkCheck()


class _Metrics:
    def __init__(self, meter: metrics.Meter, group: Callable[[str], str]) -> None:
        self._group = group
        self._stopped = False
        self._open: dict[str, events.LockEvent] = {}  # the last event of each waiter and holder
        # A forked child inherits these entries but not its parent's locks or waits, so it must not report them.
        _fork.after_fork(self._open.clear)
        self._waits = meter.create_histogram(
            "zkfence.lock.wait.duration",
            "s",
            "Duration of completed acquisitions",
            explicit_bucket_boundaries_advisory=_LOCK_BUCKETS,
        )
        self._holds = meter.create_histogram(
            "zkfence.lock.hold.duration",
            "s",
            "Duration of completed lock holds",
            explicit_bucket_boundaries_advisory=_LOCK_BUCKETS,
        )
        self._requests = meter.create_histogram(
            "zkfence.request.duration",
            "s",
            "Duration of store requests",
            explicit_bucket_boundaries_advisory=_REQUEST_BUCKETS,
        )
        for name, kind, what in (
            ("zkfence.lock.wait.longest", events.Waiting, "Age of the oldest pending acquisition"),
            ("zkfence.lock.hold.longest", events.Granted, "Age of the oldest held lock"),
        ):
            meter.create_observable_gauge(name, [self._longest(kind)], "s", what)
        meter.create_observable_gauge(
            "zkfence.session.count", [self._count_sessions], "{session}", "ZooKeeper clients used by locks"
        )
        for name, unit, what in (
            ("waiting", "{entry}", "Outbox entries that are not sent yet"),
            ("wait.longest", "s", "Age of the oldest waiting outbox entry"),
            ("dead_letters", "{entry}", "Outbox entries that are no longer retried"),
        ):
            meter.create_observable_gauge(f"zkfence.outbox.{name}", [partial(self._backlog, name)], unit, what)
        _gauges.readers.add(self)

    def track(self, event: events.Event) -> None:
        """Update the gauges before the event is queued, because a full queue drops events. Must not block."""
        if isinstance(event, (events.Waiting, events.Granted)):
            self._open[event.holder] = event
        elif isinstance(event, events.LockEvent):
            self._open.pop(event.holder, None)

    def on_event(self, event: events.Event) -> None:
        _fork_check.on_event()
        match event:
            case events.Granted():
                self._waits.record(event.seconds, self._attributes(event))
            case events.GaveUp():
                self._waits.record(event.seconds, self._attributes(event, event.error or "taken"))
            case events.Released():
                self._holds.record(event.seconds, self._attributes(event))
            case events.Lost():
                self._holds.record(event.seconds, self._attributes(event, _errors.LockLost))
            case events.Requested():
                attributes = {"zkfence.store": event.store, "zkfence.action": str(event.action)}
                self._requests.record(event.seconds, attributes | _error_attributes(event.error))

    def _attributes(self, event: events.LockEvent, error: type[BaseException] | str | None = None) -> _Attributes:
        return self._group_attributes(self._group(event.lock)) | _error_attributes(error)

    def _group_attributes(self, group: str) -> _Attributes:
        return {"zkfence.group": group} if group else {}

    def _longest(self, kind: type[events.LockEvent]) -> _Callback:
        def observe(_: metrics.CallbackOptions) -> Iterable[metrics.Observation]:
            _fork.notice_fork()
            now = time.time()
            longest = {"": 0.0}
            # A healthy relay holds its lock for as long as it runs. The outbox's gauges reveal one that is stuck.
            relays = {lock for lock, _, _ in _gauges.backlogs.copy().values()} if kind is events.Granted else ()
            for event in [each for each in self._open.copy().values() if isinstance(each, kind)]:
                group = self._group(event.lock)
                longest[group] = max(longest.get(group, 0.0), 0.0 if event.lock in relays else now - event.at)
            return [metrics.Observation(seconds, self._group_attributes(group)) for group, seconds in longest.items()]

        return observe

    def _count_sessions(self, _: metrics.CallbackOptions) -> Iterable[metrics.Observation]:
        _fork_check.on_collect()
        sessions = () if self._stopped else _session.Session.all()
        ready = [session.ready for session in sessions if session.pid == os.getpid() and not session.closed]
        for state, number in (("connected", ready.count(True)), ("disconnected", ready.count(False))):
            yield metrics.Observation(number, {"zkfence.session.state": state})

    def _backlog(self, name: str, _: metrics.CallbackOptions) -> Iterable[metrics.Observation]:
        _fork.notice_fork()
        for lock, expiry, gauges in _gauges.backlogs.copy().values():
            if time.monotonic() < expiry and not self._stopped:
                yield metrics.Observation(gauges[name], {"zkfence.lock": lock})

    def stop(self) -> None:
        """Reset the gauges before the final export.

        Prometheus retains the last pushed values for minutes, and would otherwise alert on those of a stopped process.
        """
        self._stopped = True
        self._open.clear()
        _gauges.readers.discard(self)


class _Spans:
    """Creates a span when an operation completes, as a child of the span that was current in its caller."""

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    def on_event(self, event: events.Event) -> None:
        match event:
            case events.Granted():
                self._create_span("acquire", event, {"zkfence.lock": event.lock, "zkfence.token": event.token.dotted})
            case events.GaveUp():
                self._create_span("acquire", event, {"zkfence.lock": event.lock}, event.error)
            case events.Requested():
                about = {"zkfence.resource": event.resource, "zkfence.store": event.store}
                self._create_span(str(event.action), event, about | {"zkfence.token": event.token.dotted}, event.error)

    def _create_span(
        self,
        name: str,
        event: events.Granted | events.GaveUp | events.Requested,
        attributes: _Attributes,
        error: type[BaseException] | None = None,
    ) -> None:
        span = self._tracer.start_span(
            f"zkfence {name}",
            kind=trace.SpanKind.CLIENT,
            attributes=attributes | _error_attributes(error),
            start_time=int((event.at - event.seconds) * 1e9),
        )
        if error is not None:
            span.set_status(trace.StatusCode.ERROR, error.__name__)
        span.end(int(event.at * 1e9))


def _error_attributes(error: type[BaseException] | str | None) -> dict[str, str]:
    if error is None:
        return {}
    return {"error.type": error if isinstance(error, str) else error.__name__}
