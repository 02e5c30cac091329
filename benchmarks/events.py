"""Benchmark of event listener overhead: ``python -m benchmarks.events``.

Measures CPU time in microseconds per uncontended lock cycle and per write to an in-memory store. Each round runs with
no listener, a no-op listener and `zkfence.telemetry`. The minimum is reported, because noise only adds time.
"""

import time
from collections.abc import Callable
from typing import Final

from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from prometheus_client import CollectorRegistry

import zkfence
from zkfence import events, telemetry
from zkfence.testing import LocalEnsemble
from zkfence_receivers import MemoryReceiver

_ROUNDS: Final = 20
_CYCLES: Final = 100


def main(rounds: int = _ROUNDS) -> None:
    """Run the benchmark and print a table."""
    meters = MeterProvider([PrometheusMetricReader(registry=CollectorRegistry())])
    listeners: dict[str, Callable[[], Callable[[], None]]] = {
        "nobody": lambda: lambda: None,
        "a listener": lambda: events.listen(lambda _: None),
        "telemetry": lambda: telemetry.start(meter_provider=meters),
    }
    minimum = dict.fromkeys(listeners, (float("inf"), float("inf")))
    with (
        LocalEnsemble() as ensemble,
        zkfence.connect(ensemble.hosts) as zk,
        zkfence.FencedLock(zk, "report") as grant,
    ):
        free = zkfence.FencedLock(zk, "free")
        report = MemoryReceiver().claim("report", grant)
        for _ in range(rounds):
            for name, listen in listeners.items():
                cycle = _cpu(lambda: free.acquire().release(), listen())
                write = _cpu(lambda: report.write(b"data"), listen())
                minimum[name] = min(minimum[name][0], cycle), min(minimum[name][1], write)
    print("listeners       lock    write")  # noqa: T201
    for name, (cycle, write) in minimum.items():
        print(f"{name:12}{cycle:8.0f}{write:9.1f}")  # noqa: T201


def _cpu(step: Callable[[], object], end: Callable[[], None]) -> float:
    """Return the CPU time per call of ``step``, in microseconds.

    The time includes one final call of ``end``, which waits for pending events.
    """
    started = time.process_time()
    for _ in range(_CYCLES):
        step()
    end()
    return (time.process_time() - started) / _CYCLES * 1e6


if __name__ == "__main__":
    main()
