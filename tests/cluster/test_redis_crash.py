"""Follow docs/runbooks/redis-after-a-crash.md on the Redis image."""

import subprocess

import redis

from tests.drills.tools.procedures import code_blocks
from tests.tools.waiting import TIMEOUT, eventually
from zkfence_receivers import RedisReceiver
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing._server import free_ports

FILE = "/data/appendonlydir/appendonly.aof.1.incr.aof"


def test_container_is_repaired_after_a_crash_that_tears_its_file(cluster, image):
    open_shell, fix = code_blocks("redis-after-a-crash.md", "Steps")
    [port] = free_ports(1)
    container = cluster.run(image("redis"), "redis", port=(6379, port))

    def in_shell(command):
        start = open_shell.replace("CONTAINER", container.id).replace("IMAGE", image("redis")).replace("-it", "-i")
        subprocess.run(["sh", "-c", start], input=command, text=True, check=True, timeout=TIMEOUT)

    def wait_until_ready():
        eventually(lambda: b"PONG" in container.exec_run("redis-cli ping").output, "Redis is ready", every=0.1)

    def sell(token):
        with RedisReceiver(client).claim("stock", Grant(token)).pipeline() as pipe:
            pipe.incr("sold").set("receipt", "x" * 8000)

    with redis.Redis(port=port, socket_timeout=TIMEOUT) as client:
        wait_until_ready()
        sell(1)
        sell(2)  # the crash cuts this one off before its response
        container.kill()
        in_shell(f"truncate --size -2000 {FILE}")
        container.start()
        assert container.wait(timeout=TIMEOUT)["StatusCode"] == 1
        assert b"Unexpected end of file" in container.logs()

        in_shell(
            "echo y | " + fix.replace("FILE", FILE).replace("redis.example", "localhost").replace("/backup", "/data")
        )
        container.start()
        wait_until_ready()
        sell(3)
        container.restart()
        wait_until_ready()
        assert (client.get("sold"), RedisReceiver(client).mark("stock").token) == (b"2", 3)
