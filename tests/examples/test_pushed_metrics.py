"""With examples/orders/metrics.py, the shipped alert fires for the first lock that each child process loses."""

from collections.abc import Iterator

import pytest
from celery import Celery

from ..tools.pages import ROOT
from ..tools.programs import Program
from ..tools.prometheus import Prometheus, running_prometheus
from ..tools.waiting import eventually

APP = "tests.examples.tools.losing_app"
GUNICORN = f"gunicorn {APP}:wsgi --config python:{APP} --workers 2 --bind 127.0.0.1:0 --timeout 0"
SERVERS = {
    "celery": f"celery -A {APP}:celery worker --concurrency 1 --max-tasks-per-child 1 --without-mingle",
    "gunicorn": GUNICORN,
    "gunicorn-preload": f"{GUNICORN} --preload",
    "uvicorn": f"uvicorn --factory {APP}:asgi --workers 2 --port 0 --timeout-worker-healthcheck 60",
}


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory) -> Iterator[Prometheus]:
    with running_prometheus(tmp_path_factory.mktemp("metrics") / "prometheus") as server:
        yield server


@pytest.mark.parametrize("server", SERVERS)
def test_alert_fires_for_children_that_exit_before_their_first_push(
    server, prometheus, zookeeper, redis_server, tmp_path
):
    broker = f"redis://{redis_server}"
    environment = prometheus.environment | {
        "ZKFENCE_ZK": zookeeper,
        "BROKER_URL": broker,
        "OTEL_METRIC_EXPORT_INTERVAL": "3600000",
        "HOME": str(tmp_path),  # gunicorn creates a control socket there
    }
    with Celery(broker=broker) as client:
        for _ in range(2):
            client.send_task("lose_lock")

    with Program(["-m", *SERVERS[server].split()], ROOT, environment, tmp_path / "log") as program:
        children = set(map(int, program.wait_for(r"lost in (\d+)", times=2)))
        if server != "celery":  # its children exit after each task
            program.stop()

        assert len(children) == 2
        eventually(lambda: prometheus.firing("ZkfenceLockLost") >= children, "both alerts fire", every=0.2)
        assert "not exported" not in program.log
