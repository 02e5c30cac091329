"""A Celery, WSGI and ASGI application whose job loses a lock. It is also gunicorn's configuration file."""

import os
from contextlib import asynccontextmanager

from celery import Celery, signals

import zkfence
from examples.orders.metrics import start_metrics


def lose_lock():
    with zkfence.connect(session_timeout=30) as zk:
        grant = zkfence.FencedLock(zk, f"report-{os.getpid()}").acquire()
        zk.delete(grant.path)
        grant.lost.wait()
    os.write(2, f"lost in {os.getpid()}\n".encode())


celery = Celery(broker=os.environ["BROKER_URL"])
celery.task(name="lose_lock")(lose_lock)


@signals.worker_process_init.connect
def start_process(**_):
    stop_metrics = start_metrics()
    signals.worker_process_shutdown.connect(lambda **_: stop_metrics(), weak=False)


def post_worker_init(worker):
    start_metrics()
    lose_lock()


def wsgi(environ, start_response):
    raise NotImplementedError


def asgi():
    from fastapi import FastAPI

    @asynccontextmanager
    async def lifespan(_):
        stop_metrics = start_metrics()
        lose_lock()
        yield
        stop_metrics()

    return FastAPI(lifespan=lifespan)
