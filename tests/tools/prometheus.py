"""A real Prometheus that evaluates docs/operations/alerts.yml on metrics that processes push through OTLP.

Debian builds Prometheus without its OTLP receiver and has no OpenTelemetry Collector, so `_Collector` acts as one.
"""

import json
import re
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import urllib3
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest

from .pages import page_path
from .waiting import TIMEOUT, eventually


class _Collector(BaseHTTPRequestHandler):
    """Serves the last pushed gauges and histogram counts, named by OpenTelemetry's rules for Prometheus."""

    def do_POST(self) -> None:
        request = ExportMetricsServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        for pushed in request.resource_metrics:
            resource = _labels(pushed.resource.attributes)
            target = {"job": resource["service_name"], "instance": resource["service_instance_id"]}
            for metric in (metric for scope in pushed.scope_metrics for metric in scope.metrics):
                name = metric.name.replace(".", "_") + ("_seconds" if metric.unit == "s" else "")
                for point in metric.histogram.data_points:
                    self._store(f"{name}_count", target | _labels(point.attributes), point.count)
                for point in metric.gauge.data_points:
                    self._store(name, target | _labels(point.attributes), point.as_int or point.as_double)
        self._respond("")

    def do_GET(self) -> None:
        self._respond("".join(f"{series} {value}\n" for series, value in self.server.series.copy().items()))

    def _store(self, name: str, labels: dict[str, str], value: float) -> None:
        self.server.series[name + "{" + ",".join(f'{key}="{labels[key]}"' for key in sorted(labels)) + "}"] = value

    def _respond(self, text: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        pass


def _labels(attributes) -> dict[str, str]:
    return {each.key.replace(".", "_"): each.value.string_value for each in attributes}


@dataclass(frozen=True)
class Prometheus:
    url: str
    environment: dict[str, str]  # for the processes that push

    def query(self, expression: str) -> list[dict[str, str]]:
        """Return the labels of the series that match."""
        response = urllib3.request("GET", f"{self.url}/api/v1/query", fields={"query": expression}, timeout=TIMEOUT)
        return [series["metric"] for series in response.json()["data"]["result"]]

    def processes(self, expression: str) -> set[int]:
        """Return the process ids of the series that match, whose instances are named HOST-PID-TIME."""
        return {int(labels["instance"].split("-")[-2]) for labels in self.query(expression)}

    def firing(self, alert: str) -> set[int]:
        return self.processes(f'ALERTS{{alertname="{alert}", alertstate="firing"}}')


@contextmanager
def running_prometheus(directory: Path) -> Iterator[Prometheus]:
    with ExitStack() as cleanup:
        collector = cleanup.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), _Collector))
        collector.series = {}
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        cleanup.callback(collector.shutdown)
        address = f"127.0.0.1:{collector.server_port}"

        directory.mkdir()
        configuration = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(page_path("alerts.yml"))],
            "scrape_configs": [{"job_name": "otlp", "honor_labels": True, "static_configs": [{"targets": [address]}]}],
        }
        (directory / "prometheus.yml").write_text(json.dumps(configuration))
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0"]
        log = directory / "log"
        with log.open("w") as output:
            server = cleanup.enter_context(subprocess.Popen(["prometheus", *options], cwd=directory, stderr=output))
        cleanup.callback(server.kill)
        eventually(lambda: all(line in log.read_text() for line in ("Listening on", "is ready")), "Prometheus starts")

        yield Prometheus(
            "http://" + re.search(r'"Listening on".* address=(\S+)', log.read_text())[1],
            {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{address}", "OTEL_SERVICE_NAME": "orders"},
        )
