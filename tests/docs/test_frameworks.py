"""The forms of errors.md for Celery and FastAPI retry a job whose response was lost, but not one with a mistake."""

import pytest
import redis

from ..tools.lossy_proxy import Proxy
from ..tools.pages import ROOT, blocks, page_path
from ..tools.programs import Program

pytestmark = pytest.mark.slow

JOB = """
import os
import zkfence
from job import credit
from zkfence_receivers import open_receiver

def run_job(job_id, amount):
    with zkfence.connect() as zk, open_receiver(os.environ["STORE_URL"]) as store:
        with zkfence.FencedLock(zk, "account-ann") as grant:
            return credit(store, grant, job_id, "ann", amount)
"""
AMOUNT = 123456789  # only the job's write contains this text


@pytest.fixture
def proxy(redis_server):
    with Proxy(int(redis_server.partition(":")[2])) as proxy:
        proxy.lose_reply(str(AMOUNT))
        yield proxy


@pytest.fixture
def start(zookeeper, proxy, tmp_path):
    def start(command, name, before, after=""):
        [form] = [block.code for block in blocks(page_path("errors.md")) if name in block.code]
        (tmp_path / "service.py").write_text("\n".join([JOB, before, form, after]))
        environment = {
            "ZKFENCE_ZK": zookeeper,
            "ZKFENCE_SESSION_TIMEOUT": "30s",
            "STORE_URL": f"redis://127.0.0.1:{proxy.port}",
            "PYTHONPATH": str(ROOT / "examples/accounts/redis"),
        }
        return Program(command.split(), tmp_path, environment, tmp_path / "log")

    return start


def balance(address):
    with redis.Redis.from_url(f"redis://{address}") as client:
        [key] = client.keys("*account-ann*balance")
        return int(client.get(key))


def test_celery_task_is_retried(start, redis_server):
    from celery import Celery

    broker = f"redis://{redis_server}/1"
    command = "-m celery -A service worker --concurrency=1 --without-gossip --without-mingle -lINFO"
    app = f"import celery\napp = celery.Celery(broker={broker!r})"
    with start(command, "@app.task", app) as worker, Celery(broker=broker) as tasks:
        tasks.send_task("service.credit_task", ["a", AMOUNT])
        worker.wait_for(rf"(?s)Retry in 1s: OutcomeUnknown.*succeeded in \S+ {AMOUNT}")
        tasks.send_task("service.credit_task", ["b", "five"])
        worker.wait_for("raised unexpected: TypeError")
    assert balance(redis_server) == AMOUNT


def test_celery_task_that_crashes_its_process_uses_up_its_retries(start, redis_server):
    from celery import Celery

    broker = f"redis://{redis_server}/1"
    command = "-m celery -A service worker --concurrency=1 --without-gossip --without-mingle -lINFO"
    app = f"import celery\napp = celery.Celery(broker={broker!r})"
    crash = "def run_job(): print(f'attempt {credit_task.request.retries}'); os._exit(1)"
    with start(command, "@app.task", app, crash) as worker, Celery(broker=broker) as tasks:
        tasks.send_task("service.credit_task", retries=8)
        worker.wait_for("Task handler raised error: WorkerLostError")
        assert worker.wait_for(r"attempt (\d+)") == ["8", "9"]


def test_fastapi_client_is_asked_to_retry(start, redis_server):
    import urllib3

    def put(path):
        response = urllib3.request("PUT", f"{url}/{path}", retries=False)
        return response.status, response.headers.get("Retry-After")

    imports = "from fastapi import Depends, FastAPI, HTTPException"
    endpoint = "@app.put('/{job_id}/{amount}')\ndef put(job_id, amount): return run_job(job_id, int(amount))"
    with start("-m uvicorn service:app --port 0", "FastAPI(", imports, endpoint) as server:
        [url] = server.wait_for(r"running on (http://\S+)")
        assert [put(f"a/{AMOUNT}"), put(f"a/{AMOUNT}"), put("b/five")] == [(503, "1"), (200, None), (500, None)]
    assert balance(redis_server) == AMOUNT
