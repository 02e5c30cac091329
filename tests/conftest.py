"""The servers of the tests come from zkfence's own pytest plugin, zkfence.testing.plugin, as for everybody else."""

from __future__ import annotations

import gc
import logging
import os
import shutil
import signal
import socket
import tempfile
import textwrap
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from zkfence._logging import flush_log
from zkfence_receivers._mounts import mount_of

# A busy machine is no fault. And a change is not to fail for an example that was never tried before: other ones are
# looked for with `--hypothesis-profile search`.
settings.register_profile("patient", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.register_profile("search", settings.get_profile("patient"), derandomize=False)
settings.load_profile("patient")

# A shell's background job and nohup ignore these, and what ignores them stays deaf through every exec: the tests that
# send them need them as a terminal has them.
_AS_ON_A_TERMINAL = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGQUIT: signal.SIG_DFL,
    signal.SIGHUP: signal.SIG_DFL,
}


def pytest_configure():
    """The health check rejects stores on tmpfs, and Debian 13 mounts one on /tmp."""
    if mount_of(os.path.realpath(tempfile.gettempdir())).kind == "tmpfs":
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/var/tmp")


def pytest_collection_finish():
    """Modules and test items live until the end. Scanning them stalls all threads for half a second per collection."""
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter):
    """One line for each reason to skip."""
    reasons = Counter()
    for report in terminalreporter.stats.get("skipped", ()):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason.startswith("NOT PROVEN"):
            reason = "conformance checks that need a hook which the store's harness does not have"
        reasons[textwrap.shorten(reason, 110)] += 1
    if reasons:
        terminalreporter.section("skipped (-rs shows details)")
        for reason, count in reasons.most_common():
            terminalreporter.line(f"{count:5}  {reason}")


@pytest.fixture(scope="session", autouse=True)
def signals_as_on_a_terminal() -> Iterator[None]:
    ignored = [signum for signum in _AS_ON_A_TERMINAL if signal.getsignal(signum) is signal.SIG_IGN]
    for signum in ignored:
        signal.signal(signum, _AS_ON_A_TERMINAL[signum])
    yield
    for signum in ignored:
        signal.signal(signum, signal.SIG_IGN)


@pytest.fixture(autouse=True)
def log_levels_of_its_own() -> Iterator[None]:
    """Commands and examples that run in this process choose theirs, which is more than most tests expect."""
    before = {name: logging.getLogger(name).level for name in ("zkfence", "zkfence.exposure")}
    yield
    for name, level in before.items():
        logging.getLogger(name).setLevel(level)


@pytest.fixture(scope="session", autouse=True)
def servers_in_memory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Servers flush what they write as ever, and no test waits for a busy disk. What tests write lies on it."""
    tmp_path_factory.getbasetemp()
    memory, before = Path("/dev/shm"), tempfile.tempdir
    if memory.is_dir() and shutil.disk_usage(memory).free > 4 << 30:
        tempfile.tempdir = str(memory)
    yield
    tempfile.tempdir = before


@pytest.fixture
def caplog(caplog, monkeypatch):
    """Locks log in the background, so reading the captured log first waits for queued records."""

    def flushing(read):
        return property(lambda self: flush_log(60) or read(self))

    for name in ("records", "text"):
        monkeypatch.setattr(type(caplog), name, flushing(getattr(type(caplog), name).fget))
    flush_log(60)
    return caplog


@pytest.fixture
def nobody() -> Iterator[str]:
    """An address that is the test's own, and at which nobody listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"
