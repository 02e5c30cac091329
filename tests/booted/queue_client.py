"""The workers' side of `job_queue`. This file is copied to the machines."""

import os
import sys
import time
from contextlib import suppress
from xmlrpc.client import ServerProxy, Transport


class _TransportWithTimeout(Transport):
    def make_connection(self, host):
        connection = super().make_connection(host)
        connection.timeout = 10
        return connection


def jobs(url, worker, store):
    """Yield jobs, and acknowledge each one when the worker requests the next."""
    if "INVOCATION_ID" not in os.environ:  # systemd sets it; the page's check still uses standard input
        yield from sys.stdin
        return
    queue, job = ServerProxy(url, _TransportWithTimeout()), ""
    while True:
        time.sleep(0.2)
        with suppress(OSError):  # the machine is unplugged
            if job := queue.exchange(worker, store, job):
                yield job
