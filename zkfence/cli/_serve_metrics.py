"""The Prometheus endpoint of ``zkfence receiver serve``."""

from __future__ import annotations

from .._client._hosts import host_and_port
from ._output import fail


def serve_metrics(host: str, port: int) -> str:
    """Start collecting metrics, serve them over HTTP in a thread, and return their URL."""
    try:
        from opentelemetry.exporter.prometheus import PrometheusMetricReader
        from opentelemetry.sdk.metrics import MeterProvider
        from prometheus_client import start_http_server

        from zkfence import telemetry
    except ImportError:
        fail("--metrics needs OpenTelemetry: pip install 'zkfence[metrics]'")
    telemetry.start(meter_provider=MeterProvider([PrometheusMetricReader(scope_info_enabled=False)]))
    try:
        server, _ = start_http_server(port, host)
    except OSError as error:
        fail(f"--metrics: {error}")
    return f"http://{host_and_port(host, server.server_port)}/metrics"
