"""Holders are notified, and processes exit, while a log handler or a user's callback is blocked."""

import asyncio
import contextvars
import logging
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

import zkfence
import zkfence.aio
from tests.tools.proxy import Proxy
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock
from zkfence.etcd import EtcdLock


@contextmanager
def blocked_log(caplog, level=logging.DEBUG):
    unblocked, timed_out = threading.Event(), threading.Event()

    class Blocked(logging.Handler):
        def emit(self, record):
            if record.name.startswith(("zkfence", "kazoo")) and not unblocked.wait(TIMEOUT / 2):
                timed_out.set()
                unblocked.set()

    handler = Blocked()
    with caplog.at_level(level):
        logging.root.addHandler(handler)
        try:
            yield unblocked
        finally:
            unblocked.set()
            logging.root.removeHandler(handler)
    assert not timed_out.is_set(), "progress depended on the log handler"


@pytest.mark.slow
def test_all_holders_are_notified_at_deadline(zkfence_ensemble, zkfence_namespace, caplog):
    with (
        Proxy(zkfence_ensemble.nodes[0].address) as network,
        zkfence.connect(network.address, session_timeout=4) as ours,
        zkfence_ensemble.client(hosts=network.address, timeout=4) as plain,
    ):
        clients = [ours, ours, plain, plain]
        grants = [FencedLock(zk, str(n), namespace=zkfence_namespace).acquire() for n, zk in enumerate(clients)]
        called = []
        with blocked_log(caplog) as unblocked:
            for grant in grants:
                grant.on_lost(lambda grant: (called.append(grant), unblocked.wait()))
            events = [grant.lost for grant in grants]
            network.refuse()
            eventually(lambda: len(called) == 4 and all(lost.is_set() for lost in events), "all holders are notified")
        network.heal()
        eventually(lambda: caplog.text.count("is lost") >= 4, "the losses are logged afterwards")


def test_blocked_log_handler_does_not_block_event_loop_on_lock_loss(zk, other_zk, zkfence_namespace, caplog):
    async def lead():
        async for term in zkfence.aio.Leadership(zkfence.aio.FencedLock(zk, "a", namespace=zkfence_namespace)):
            async with term as grant:
                grant.on_lost(lambda _: 1 / 0)
                other_zk.delete(grant.path)
                await grant.lost.wait()
                grant.check()
            break

    with blocked_log(caplog):
        asyncio.run(asyncio.wait_for(lead(), TIMEOUT))


@pytest.mark.slow
def test_deleted_node_is_detected_while_kazoo_watcher_blocks(zkfence_ensemble, zk, zkfence_namespace):
    unblocked = threading.Event()
    with zkfence_ensemble.client(timeout=6) as plain, FencedLock(plain, "a", namespace=zkfence_namespace) as grant:
        plain.exists(f"{zkfence_namespace}/config", watch=lambda _: unblocked.wait())
        try:
            zk.create(f"{zkfence_namespace}/config")
            eventually(lambda: grant.path in plain._data_watchers, "the node is watched")
            zk.delete(grant.path)
            assert grant.lost.wait(TIMEOUT)
        finally:
            unblocked.set()


def test_etcd_grant_detects_expiry_while_log_handler_is_blocked(zkfence_etcd, zkfence_namespace, caplog, monkeypatch):
    with zkfence_etcd.client() as etcd, EtcdLock(etcd, "a", ttl=600, namespace=zkfence_namespace) as grant:
        monkeypatch.setattr(grant._lease, "ends_at", 0)  # simulate a pause, so that check() detects the expiry first
        with blocked_log(caplog), pytest.raises(zkfence.LockLost):
            grant.check()


def run_worker(ensemble, namespace, body):
    program = (
        "import logging, signal, sys, time, zkfence\n"
        "zk = zkfence.connect(sys.argv[1], session_timeout=30)\n"
        "grant = zkfence.FencedLock(zk, 'a', namespace=sys.argv[2]).acquire()\n"
        "logging.basicConfig(level=logging.INFO)\n"
    )
    command = [sys.executable, "-c", program + body, ensemble.hosts, namespace]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)


def test_grace_period_is_enforced_while_logging_locks_are_held(zkfence_ensemble, zkfence_namespace, lock):
    body = """
logging.root.handlers[0].acquire()
logging._lock.acquire()  # as dictConfig() does while it waits for a blocked handler
with zkfence.exit_on_signals(grace=0, interrupt=False):
    signal.raise_signal(signal.SIGTERM)
    time.sleep(1000)
"""
    assert run_worker(zkfence_ensemble, zkfence_namespace, body).returncode == 128 + signal.SIGTERM
    lock.acquire(timeout=TIMEOUT).release()


def test_queued_records_are_written_at_exit(zkfence_ensemble, zkfence_namespace):
    body = "logging.root.handlers[0].addFilter(lambda _: not time.sleep(0.05))"
    assert "was still held when its client was stopped" in run_worker(zkfence_ensemble, zkfence_namespace, body).stderr


def test_log_records_keep_call_site_and_queue_overflow_is_reported(zk, caplog, monkeypatch):
    request, seen = contextvars.ContextVar("request"), []
    monkeypatch.setattr("zkfence._logging._CAPACITY", 50)
    monkeypatch.setattr(caplog.handler, "filters", [lambda _: not seen.append(request.get(None))])
    with blocked_log(caplog, logging.INFO):
        for _ in range(200):
            zk.logger.info("noise")
        request.set(7)
        zk.logger.warning("important")
    eventually(lambda: "records were dropped" in caplog.text, "the overflow is reported")
    [record] = [record for record in caplog.records if record.msg == "important"]
    assert (record.thread, record.pathname, seen.count(7)) == (threading.get_ident(), __file__, 1)
