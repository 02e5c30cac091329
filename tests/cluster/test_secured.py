"""Run the secured deployment scenario of `tests/deployment` on the ZooKeeper and Redis images."""

import pytest

from tests.deployment.tools.scenario import run_failover_scenario
from tests.deployment.tools.servers import Deployment

pytestmark = pytest.mark.timeout(1200)  # includes building the images


def test_quickstart_and_commands_work_across_failover(cluster, image, tmp_path, monkeypatch):
    images = {kind: image(kind) for kind in ("zookeeper", "redis")}
    deployment = Deployment(
        tmp_path,
        lambda kind, name, command: cluster.run_on_host_network(images[kind], command, tmp_path),
        java="java",
        classpath="/opt/zookeeper/conf:/opt/zookeeper/lib/*",
        redis_server="redis-server",
    )
    run_failover_scenario(deployment, monkeypatch)
