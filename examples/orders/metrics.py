import os
import socket
import time
from collections.abc import Callable

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.resources import Resource

from zkfence import telemetry


def start_metrics() -> Callable[[], None]:
    """Push this process's metrics. Call it after the fork, and its result at exit."""
    instance = f"{socket.gethostname()}-{os.getpid()}-{time.time():.0f}"
    provider = MeterProvider(
        [PeriodicExportingMetricReader(OTLPMetricExporter())],
        Resource.create({"service.instance.id": instance}),
    )
    stop_telemetry = telemetry.start(meter_provider=provider)

    def stop() -> None:
        stop_telemetry()
        provider.shutdown()  # pushes the final values

    return stop
