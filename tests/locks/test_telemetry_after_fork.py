"""A forked child warns if its metrics are not exported, and a process reports its last events when it exits."""

import json
import subprocess
import sys

import pytest

from tests.tools.waiting import TIMEOUT

pytestmark = pytest.mark.slow

PROGRAM = """
import os, sys
import zkfence
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import ConsoleMetricExporter, PeriodicExportingMetricReader
from prometheus_client import generate_latest, start_http_server
from zkfence import telemetry

readers = []

def pull():
    from opentelemetry.exporter.prometheus import PrometheusMetricReader
    readers.append(PrometheusMetricReader())

def push():
    readers.append(PeriodicExportingMetricReader(ConsoleMetricExporter(), 3_600_000))

def start():
    telemetry.start(meter_provider=MeterProvider(readers))

def serve():
    start_http_server(0, "127.0.0.1")

def impatient():
    telemetry._SCRAPE_TIMEOUT = 0

def fork():
    if os.fork():
        os._exit(os.waitstatus_to_exitcode(os.wait()[1]))

scrape = generate_latest
for step in sys.argv[2:]:
    globals()[step]()
zk = zkfence.connect(sys.argv[1], session_timeout=30)
for _ in range(3):
    zkfence.FencedLock(zk, f"report-{os.getpid()}", temporary=True).acquire().release()
"""


def run(hosts: str, steps: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", PROGRAM, hosts, *steps.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize(
    ("steps", "warnings"),
    [
        ("pull serve start fork", 1),
        ("pull serve fork start", 1),
        ("impatient pull start fork", 1),  # nothing ever scrapes the child
        ("pull serve start", 0),
        ("pull serve start fork serve", 0),  # a port for each child
        ("pull start fork", 0),  # the application has a route, and the first scrape is still to come
        ("impatient pull start fork scrape", 0),
        ("pull push serve start fork", 0),
        ("serve start fork", 0),  # only spans are wanted; the port serves the application's own metrics
    ],
)
def test_child_warns_once_if_nothing_exports_its_metrics(zkfence_ensemble, steps, warnings):
    assert run(zkfence_ensemble.hosts, steps).stderr.count("are not exported") == warnings


def test_final_push_has_the_last_events_and_no_sessions(zkfence_ensemble):
    [resource] = json.loads(run(zkfence_ensemble.hosts, "push start").stdout)["resource_metrics"]
    points = {metric["name"]: metric["data"]["data_points"] for metric in resource["scope_metrics"][0]["metrics"]}

    assert [point["count"] for point in points["zkfence.lock.hold.duration"]] == [3]
    assert [point["value"] for point in points["zkfence.session.count"]] == [0, 0]
