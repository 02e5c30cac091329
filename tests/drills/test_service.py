"""Drill of docs/start/service.md: examples/orders with two API processes, prefork Celery, the relay and Prometheus."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from celery import Celery

import zkfence
from tests.tools.pages import ROOT
from tests.tools.postgres_standby import PostgresStandby, restart_as_standby
from tests.tools.programs import Program
from tests.tools.prometheus import running_prometheus
from tests.tools.proxy import PlainLink, Proxy
from tests.tools.waiting import eventually
from zkfence.testing import LocalEnsemble
from zkfence_receivers.testing import LocalPostgres, LocalRedis

from .tools.shop import PATIENCE, PRICES, Customers, Providers, is_declined

API = "-m uvicorn api:app --workers 2 --port 0 --timeout-worker-healthcheck 120 --no-access-log"
WORKER = "-m celery -A worker worker --concurrency 3 --without-mingle --without-gossip"
PAUSED, KILLED = 1, 3  # the orders whose workers fail in the middle of the payment
BURST = range(10_000, 10_250)


@pytest.mark.timeout(900)
def test_orders_are_charged_once_under_faults(cleanup, tmp_path):
    start = cleanup.enter_context
    ensemble = start(LocalEnsemble(3, durable=False, jvm_options=["-Dznode.container.checkIntervalMs=500"]))
    old = start(LocalPostgres())
    new = start(PostgresStandby(old))
    address = start(Proxy(f"{old.host}:{old.port}", PlainLink))
    broker = start(LocalRedis())
    prometheus = start(running_prometheus(tmp_path / "prometheus"))
    providers = start(Providers(slow={PAUSED, KILLED}))
    threading.Thread(target=providers.serve_forever, daemon=True).start()
    cleanup.callback(providers.shutdown)
    cleanup.callback(providers.resume.set)
    environment = prometheus.environment | {
        "ZKFENCE_ZK": ensemble.hosts,
        "ZKFENCE_NAMESPACE": "/orders",
        "ZKFENCE_SESSION_TIMEOUT": "30s",
        "ZKFENCE_CONNECT_TIMEOUT": "60s",
        "DATABASE_URL": f"postgresql://postgres:{old.password}@{address.address}/postgres",
        "BROKER_URL": broker.url,
        "PAYMENT_URL": f"{providers.url}/charges",
        "MAIL_URL": f"{providers.url}/mail",
        "OTEL_METRIC_EXPORT_INTERVAL": "2000",
    }

    def run(name: str, command: str) -> Program:
        return start(Program(command.split(), ROOT / "examples" / "orders", environment, tmp_path / f"{name}.log"))

    def sql(statement: str) -> list[tuple]:
        with psycopg.connect(environment["DATABASE_URL"]) as connection:
            return connection.execute(statement).fetchall()

    assert run("models", "models.py").wait() == 0
    api, worker, relay = run("api", API), run("worker", WORKER), run("relay", "relay.py")
    api.wait_for("startup complete", times=2)
    customers = Customers(int(api.wait_for(r"running on http://127.0.0.1:(\d+)")[0]))
    tasks = start(Celery(broker=broker.url))
    zk = start(zkfence.connect(ensemble.hosts, namespace="/orders", session_timeout=30, connect_timeout=60))

    # 250 simultaneous requests. Starved pools would fail most of them; on a loaded machine, the last may time out.
    together = threading.Barrier(len(BURST))
    paths = [f"/orders/{order}/items/0?cents=7" for order in BURST]
    with ThreadPoolExecutor(len(BURST)) as pool:
        statuses = list(pool.map(lambda path: customers.request("PUT", path, together), paths))
    print(f"{statuses.count(204)} of {len(BURST)} simultaneous requests were served at the first attempt")
    assert set(statuses) <= {204, 503}
    assert statuses.count(204) > len(BURST) / 2
    for path, status in zip(paths, statuses, strict=True):
        if status == 503:
            customers.insist("PUT", path)

    with customers.buying(first=10):
        customers.wait_for_orders()
        ensemble.leader().kill()
        customers.wait_for_orders()

        # Two workers have charged their orders, but not recorded it.
        customers.buy(PAUSED)
        customers.buy(KILLED)
        eventually(lambda: {PAUSED, KILLED} <= providers.effects("/charges").keys(), "both are charged", PATIENCE)
        paused, killed = (zkfence.FencedLock(zk, f"order-{order}").holder().pid for order in (PAUSED, KILLED))
        os.kill(paused, signal.SIGSTOP)
        os.kill(killed, signal.SIGKILL)
        providers.resume.set()

        # A switchover. The address moves late, so the service first meets no server, and then the demoted one.
        old.stop()
        received = "SELECT pg_last_wal_replay_lsn() >= pg_last_wal_receive_lsn()"
        with new.connect(autocommit=True) as standby:
            eventually(lambda: standby.execute(received).fetchone()[0], "the standby has replayed everything")
        new.promote()
        assert customers.request("POST", f"/orders/{BURST[0]}/checkout") == 503
        restart_as_standby(old, new)
        assert customers.request("POST", f"/orders/{BURST[0]}/checkout") == 503
        address.target = f"{new.host}:{new.port}"
        customers.wait_for_orders()

    tasks.send_task("worker.pay", [PAUSED])  # as the broker does after its visibility timeout
    eventually(lambda: PAUSED in providers.effects("/mail"), "another worker takes over", PATIENCE, every=0.2)
    os.kill(paused, signal.SIGCONT)
    eventually(lambda: paused in prometheus.firing("ZkfenceLockLost"), "the alert fires", PATIENCE, every=0.5)
    orders = set(customers.checked_out)
    eventually(lambda: providers.effects("/mail").keys() >= orders, "all receipts are sent", PATIENCE, every=0.2)

    def marks_are_retired() -> bool:
        tasks.send_task("worker.retire")
        return not sql("SELECT 1 FROM zkfence.marks WHERE resource LIKE 'order-%'")

    eventually(marks_are_retired, "all marks are retired", PATIENCE, every=1)
    assert customers.request("PUT", f"/orders/{PAUSED}/items/9?cents=1") == 409
    assert len(prometheus.processes("zkfence_session_count")) >= 6  # two for the API, three workers and the relay
    with pytest.raises(psycopg.Error, match="unfenced write"):
        sql("UPDATE orders SET cents = 0")
    assert worker.stop() == 0  # waits for the running tasks
    eventually(lambda: not sql("SELECT 1 FROM zkfence.outbox WHERE sent IS NULL"), "the outbox is empty", PATIENCE)
    relay.stop()

    charges = {order: {"order": order, "cents": sum(PRICES)} for order in orders}
    states = {order: "declined" if is_declined(order) else "paid" for order in orders}
    assert providers.effects("/charges") == {order: [charges[order]] for order in orders}
    assert providers.effects("/mail") == {order: [charges[order] | {"state": states[order]}] for order in orders}
    books = "SELECT o.id, state, o.cents, sum(i.cents) FROM orders o JOIN items i ON order_id = o.id GROUP BY o.id"
    assert set(sql(books)) == {
        *((order, states[order], sum(PRICES), sum(PRICES)) for order in orders),
        *((order, "open", 7, 7) for order in BURST),
    }
