"""Tests that signals interrupt the demo only while it is waiting."""

import contextlib
import os
import signal
import time
from collections.abc import Callable

import pytest

from zkfence.cli._demo._interruption import DemoFailed, Interrupted, Interruption


def send(signum: int) -> None:
    os.kill(os.getpid(), signum)


def interrupt_and_sleep() -> None:
    send(signal.SIGINT)
    time.sleep(60)


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_interrupts_wait_immediately(signum: int) -> None:
    with Interruption() as interruption, pytest.raises(Interrupted) as caught, interruption.waiting("it", 60):
        send(signum)
    assert caught.value.status == 128 + signum


def test_signal_is_deferred_until_next_wait() -> None:
    with Interruption() as interruption:
        send(signal.SIGTERM)
        with pytest.raises(Interrupted), interruption.waiting("it", 60):
            pytest.fail("the wait began")


def test_signals_are_ignored_during_cleanup() -> None:
    with Interruption() as interruption:
        interruption.end()
        send(signal.SIGINT)
        send(signal.SIGINT)


def raise_another_error() -> None:
    try:
        interrupt_and_sleep()
    except BaseException:
        raise OSError from None


def swallow_and_sleep() -> None:
    with contextlib.suppress(BaseException):
        interrupt_and_sleep()
    time.sleep(60)


def swallow() -> None:
    with contextlib.suppress(BaseException):
        interrupt_and_sleep()


@pytest.mark.parametrize("library", [raise_another_error, swallow_and_sleep, swallow])
def test_interrupt_is_raised_even_if_library_catches_base_exception(library: Callable[[], None]) -> None:
    with Interruption() as interruption, pytest.raises(Interrupted), interruption.waiting("it", 60):
        library()


def test_wait_timeout_names_awaited_event() -> None:
    with (
        Interruption() as interruption,
        pytest.raises(DemoFailed, match="the answer"),
        interruption.waiting("the answer", 0.01),
    ):
        time.sleep(60)


def test_ignored_signal_stays_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with Interruption() as interruption, interruption.waiting("it", 60):
            send(signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, before)


def test_previous_signal_handlers_are_restored() -> None:
    before = signal.getsignal(signal.SIGINT)
    with Interruption():
        assert signal.getsignal(signal.SIGINT) != before
    assert signal.getsignal(signal.SIGINT) == before
