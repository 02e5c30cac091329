"""Servers and a worker, built from the configuration and code blocks of the pages in docs/start.

Host names, ports and paths are replaced. Every server listens on the loopback interface. Packages and systemd units
are not installed.
"""

from .postgres import Postgres
from .redis import Redis
from .worker import Files, WorkerMachine
from .worker_shell import WorkerShell
from .zookeeper import ZooKeeper

__all__ = ["Files", "Postgres", "Redis", "WorkerMachine", "WorkerShell", "ZooKeeper"]
