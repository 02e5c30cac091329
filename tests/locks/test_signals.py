"""Tests for `exit_on_signals`, using real subprocesses, signals and a real server."""

import asyncio
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import zkfence
from tests.tools.waiting import eventually
from zkfence import FencedLock
from zkfence._session._kazoo import AutoResetEvent
from zkfence.testing import LocalEnsemble

from .conftest import Background, Nodes

WORKER = Path(__file__).with_name("tools") / "signalled_process.py"
TERMINATED = 128 + signal.SIGTERM
EXIT_TIMEOUT = 20.0  # seconds; well below the workers' session timeout of 60

RunInBackground = Callable[[Callable[[], object]], Background]


class Worker:
    """Handle for a worker subprocess."""

    def __init__(self, command: list[str]) -> None:
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.signalled_at = 0.0

    def expect_line(self, text: str) -> None:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if line.strip() != text:
            self._process.kill()
            pytest.fail(f"expected {text!r}, got {line!r}\n{self._process.communicate()[1]}")

    def signal(self, signum: signal.Signals = signal.SIGTERM) -> None:
        self.signalled_at = time.monotonic()
        self._process.send_signal(signum)

    def expect_exit(self, status: int) -> str:
        """Assert the exit status and return stderr."""
        _, errors = self._process.communicate(timeout=EXIT_TIMEOUT)
        assert self._process.returncode == status, errors
        return errors

    def kill(self) -> None:
        self._process.kill()
        self._process.communicate()


@pytest.fixture
def start(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> Iterator[Callable[..., Worker]]:
    started: list[Worker] = []

    def start(scenario: str, session_timeout: float = 60.0) -> Worker:
        command = [
            sys.executable,
            str(WORKER),
            scenario,
            zkfence_ensemble.hosts,
            zkfence_namespace,
            str(session_timeout),
        ]
        started.append(Worker(command))
        return started[-1]

    yield start
    for worker in started:
        worker.kill()


def assert_lock_is_freed(worker: Worker, other: FencedLock) -> None:
    """Assert that another client can acquire the lock well before the worker's session would expire."""
    other.acquire(timeout=EXIT_TIMEOUT).release()
    print(f"free {time.monotonic() - worker.signalled_at:.3f} s after the signal")


@pytest.mark.slow
def test_unhandled_sigterm_keeps_lock_until_session_expiry(
    start: Callable[..., Worker], other: FencedLock, nodes: Nodes, zkfence_ensemble: LocalEnsemble
) -> None:
    worker = start("bare", session_timeout=3.0)
    worker.expect_line("holding")
    worker.signal()
    worker.expect_exit(-signal.SIGTERM)
    assert other.try_acquire() is None, "the lock is still held"
    other.acquire(timeout=60).release()
    assert time.monotonic() - worker.signalled_at > 1.5


@pytest.mark.parametrize(
    "scenario", ["holds", "never_closes", "acquires_and_releases", "pool", "task", "uninterrupted_task", "swallowed"]
)
def test_sigterm_releases_locks_immediately(
    start: Callable[..., Worker], other: FencedLock, nodes: Nodes, scenario: str
) -> None:
    worker = start(scenario)
    worker.expect_line("holding")
    if scenario == "swallowed":
        worker.signalled_at = time.monotonic()
    else:
        worker.signal()
    assert_lock_is_freed(worker, other)
    errors = worker.expect_exit(TERMINATED)
    assert "Traceback" not in errors
    assert [nodes.contenders(name) for name in "abcd"] == [[]] * 4


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGHUP])
def test_additional_signals_can_be_handled(
    start: Callable[..., Worker], other: FencedLock, signum: signal.Signals
) -> None:
    worker = start("handles_more_signals")
    worker.expect_line("holding")
    worker.signal(signum)
    assert_lock_is_freed(worker, other)
    worker.expect_exit(128 + signum)


@pytest.mark.slow
def test_ignored_signal_stays_ignored(start: Callable[..., Worker], other: FencedLock) -> None:
    worker = start("ignores_hangup")
    worker.expect_line("holding")
    worker.signal(signal.SIGHUP)
    worker.signal(signal.SIGTERM)
    worker.expect_exit(TERMINATED)


@pytest.mark.slow
def test_terminated_waiter_leaves_no_node(start: Callable[..., Worker], other: FencedLock, nodes: Nodes) -> None:
    with other:
        worker = start("waits")
        worker.expect_line("waiting")
        eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
        worker.signal()
        eventually(lambda: len(nodes.contenders("a")) == 1, "the waiter has left the queue")
        worker.expect_exit(TERMINATED)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.0, 0.004])
def test_sigterm_during_acquire_leaves_no_node(
    start: Callable[..., Worker], other: FencedLock, nodes: Nodes, delay: float
) -> None:
    worker = start("acquires_and_releases")
    worker.expect_line("holding")
    threading.Event().wait(delay)
    worker.signal()
    worker.expect_exit(TERMINATED)
    assert nodes.contenders("a") == []


@pytest.mark.slow
def test_sigterm_during_finalizer_still_exits(start: Callable[..., Worker]) -> None:
    """Python ignores exceptions raised in `__del__`, so the exit must be raised outside of it."""
    worker = start("busy_in_finalizer")
    worker.expect_line("holding")
    worker.signal()
    assert worker.expect_exit(TERMINATED) == ""


def test_running_work_completes_if_interrupt_is_disabled(start: Callable[..., Worker], other: FencedLock) -> None:
    worker = start("finishes_its_step")
    worker.expect_line("holding")
    worker.signal()
    worker.expect_line("finished")
    worker.expect_line("released")
    assert_lock_is_freed(worker, other)
    worker.expect_exit(TERMINATED)


def test_grace_period_expiry_releases_lock_and_interrupts_work(start: Callable[..., Worker], other: FencedLock) -> None:
    worker = start("overruns")
    worker.expect_line("holding")
    worker.signal()
    assert_lock_is_freed(worker, other)
    worker.expect_line("unwound")
    assert "grace period of 0.3 s" in worker.expect_exit(TERMINATED)


@pytest.mark.slow
def test_shutdown_after_zookeeper_has_stopped_does_not_promise_a_release(zkfence_namespace: str) -> None:
    with LocalEnsemble(durable=False) as ensemble:
        worker = Worker([sys.executable, str(WORKER), "stuck_thread", ensemble.hosts, zkfence_namespace, "60"])
        try:
            worker.expect_line("holding")
            ensemble.stop()
            worker.signal()
            assert "releases their locks unless ZooKeeper is unreachable" in worker.expect_exit(TERMINATED)
        finally:
            worker.kill()


def test_grace_period_expiry_releases_lock_and_cancels_task(start: Callable[..., Worker], other: FencedLock) -> None:
    worker = start("overrunning_task")
    worker.expect_line("holding")
    worker.signal()
    assert_lock_is_freed(worker, other)
    worker.expect_line("lost")
    worker.expect_exit(TERMINATED)


def test_stuck_thread_loses_lock_and_does_not_block_exit(start: Callable[..., Worker], other: FencedLock) -> None:
    worker = start("stuck_thread")
    worker.expect_line("holding")
    worker.signal()
    worker.expect_line("lost")
    assert_lock_is_freed(worker, other)
    worker.expect_exit(TERMINATED)


def test_second_signal_ends_grace_period(start: Callable[..., Worker], other: FencedLock) -> None:
    worker = start("stuck_thread_with_infinite_grace")
    worker.expect_line("holding")
    worker.signal()
    worker.expect_line("unwound")  # two pending signals would be delivered as one
    assert other.try_acquire() is None, "the lock is held during the grace period"
    worker.signal()
    assert_lock_is_freed(worker, other)
    assert "second signal" in worker.expect_exit(TERMINATED)


def test_existing_signal_handler_controls_exit(start: Callable[..., Worker], other: FencedLock) -> None:
    worker = start("hosted")
    worker.expect_line("holding")
    worker.signal()
    worker.expect_line("host handler ran")
    assert_lock_is_freed(worker, other)
    worker.expect_exit(0)


def test_lock_is_released_if_existing_handler_does_not_exit(start: Callable[..., Worker], other: FencedLock) -> None:
    worker = start("lingering_host")
    worker.expect_line("holding")
    worker.signal()
    worker.expect_line("host handler ran")
    assert_lock_is_freed(worker, other)
    worker.expect_line("host continues")
    worker.expect_exit(0)


def test_sigterm_to_forked_child_does_not_affect_parent(start: Callable[..., Worker], other: FencedLock) -> None:
    worker = start("forks")
    worker.expect_line(f"child ended by {signal.SIGTERM.value}")
    worker.expect_line("holding")
    assert other.try_acquire() is None
    worker.signal()
    assert_lock_is_freed(worker, other)
    worker.expect_exit(TERMINATED)


def test_normal_exit_restores_handlers_and_stops_threads() -> None:
    handlers = [signal.getsignal(signum) for signum in (signal.SIGTERM, signal.SIGHUP)]
    threads = set(threading.enumerate())
    with zkfence.exit_on_signals(signal.SIGTERM, signal.SIGHUP) as stopping:
        assert set(threading.enumerate()) - threads
    assert not stopping.is_set()
    assert [signal.getsignal(signum) for signum in (signal.SIGTERM, signal.SIGHUP)] == handlers
    eventually(lambda: set(threading.enumerate()) <= threads, "the helper threads exit")


def test_exit_on_signals_requires_main_thread(in_background: RunInBackground) -> None:
    def enter() -> None:
        with zkfence.exit_on_signals():
            pass

    with pytest.raises(RuntimeError, match="main thread"):
        in_background(enter).result()


@pytest.mark.parametrize("grace", [-1.0, float("nan")])
def test_invalid_grace_is_rejected(grace: float) -> None:
    with pytest.raises(ValueError, match="grace"):
        zkfence.exit_on_signals(grace=grace)


def test_uncatchable_signal_leaves_other_handlers_unchanged() -> None:
    before, threads = signal.getsignal(signal.SIGTERM), set(threading.enumerate())
    with pytest.raises(OSError, match="Invalid argument"), zkfence.exit_on_signals(signal.SIGTERM, signal.SIGKILL):
        pytest.fail("entered")
    assert signal.getsignal(signal.SIGTERM) == before
    assert set(threading.enumerate()) <= threads


@pytest.mark.slow
def test_unresponsive_ensemble_does_not_block_closing_other_sessions(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, nodes: Nodes
) -> None:
    program = str(Path(__file__).with_name("tools") / "closing_process.py")
    with LocalEnsemble(durable=False) as silent:
        command = [sys.executable, program, zkfence_namespace, silent.hosts, zkfence_ensemble.hosts]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:
            try:
                assert worker.stdin is not None
                assert worker.stdout is not None
                assert worker.stdout.readline() == "holding 2\n"
                assert len(nodes.contenders("a")) == 1
                silent.nodes[0].pause()
                worker.stdin.write("close\n")
                worker.stdin.flush()
                eventually(lambda: nodes.contenders("a") == [], "the lock is released", within=EXIT_TIMEOUT)
                worker.stdin.close()
                assert worker.wait(EXIT_TIMEOUT) == 0
            finally:
                worker.kill()
                silent.nodes[0].resume()


# If a signal arrives just before the main thread blocks, Python runs its handler only when the thread wakes up.
# The following tests check that such waits are bounded.


def test_main_thread_waits_in_bounded_intervals(
    lock: FencedLock, other: FencedLock, monkeypatch: pytest.MonkeyPatch, in_background: RunInBackground
) -> None:
    waits: list[float | None] = []
    wait = AutoResetEvent.wait

    def recorded(event: AutoResetEvent, timeout: float | None = None) -> bool:
        if threading.current_thread() is threading.main_thread():
            waits.append(timeout)
        return wait(event, timeout)

    monkeypatch.setattr(AutoResetEvent, "wait", recorded)
    grant = other.acquire()
    releasing = in_background(lambda: (eventually(lambda: len(lock.contenders()) == 2, "queued"), grant.release()))
    lock.acquire().release()
    releasing.result()
    assert waits
    assert all(timeout is not None and timeout <= 1.0 for timeout in waits), waits


async def measure_wakeup_interval() -> tuple[float, bool]:
    """Return the wakeup interval of an idle event loop inside `exit_on_signals`.

    Also return whether leaving the context cancels the wakeup timer.
    """
    loop = asyncio.get_running_loop()
    async with zkfence.exit_on_signals(signal.SIGTERM):
        await asyncio.sleep(0)
        (tick,) = [each for each in loop._scheduled if not each.cancelled()]  # type: ignore[attr-defined]
        longest = tick.when() - loop.time()
    return longest, tick.cancelled()


def test_idle_event_loop_wakes_up_periodically() -> None:
    longest, has_ended = asyncio.run(measure_wakeup_interval())
    assert longest <= 0.25
    assert has_ended
