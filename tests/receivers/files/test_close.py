"""Closing a receiver, or exiting, while another thread is writing."""

import gc
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from tests.tools.waiting import TIMEOUT
from zkfence_receivers import FileReceiver, Stamp, StoreBusy, StoreFailed
from zkfence_receivers._files import _lock


def test_close_keeps_resource_locked_until_write_ends(tmp_path, monkeypatch):
    """Otherwise the write's rename could replace what a newer holder has written in the meantime."""
    paused, resume, rename = threading.Event(), threading.Event(), os.rename

    def slow_rename(*arguments, **options):
        if not paused.is_set():
            paused.set()
            resume.wait(TIMEOUT)
        rename(*arguments, **options)

    with FileReceiver(tmp_path) as old, FileReceiver(tmp_path, lock_timeout=0.01) as new:
        old.claim("idle", Stamp(1))
        handle = old.claim("r", Stamp(1))
        monkeypatch.setattr(os, "rename", slow_rename)
        with ThreadPoolExecutor() as pool:
            write = pool.submit(handle.write, b"old")
            try:
                assert paused.wait(TIMEOUT)
                old.close()
                with pytest.raises(StoreBusy):
                    new.claim("r", Stamp(2))
            finally:
                resume.set()
        write.result()  # its directories are still open
        with pytest.raises(StoreFailed, match="was closed"):
            handle.write(b"later")
        new.claim("r", Stamp(2)).write(b"new")
    assert (tmp_path / "r").read_bytes() == b"new"
    del old, handle
    gc.collect()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the listing includes its own descriptor
            assert not descriptor.readlink().is_relative_to(tmp_path)


@pytest.mark.slow
def test_receiver_stays_usable_during_exit(tmp_path):
    """The exit hook runs last, and stands in for a daemon thread that is still writing."""
    program = """
import atexit, sys
atexit.register(lambda: handle.write(b"last"))
from zkfence_receivers import FileReceiver, Stamp
handle = FileReceiver(sys.argv[1]).claim("r", Stamp(1))
"""
    subprocess.run([sys.executable, "-c", program, tmp_path], check=True, timeout=TIMEOUT)
    assert (tmp_path / "r").read_bytes() == b"last"


def test_signal_during_eviction_leaves_the_resource_usable_by_other_threads(tmp_path, monkeypatch):
    def interrupt(frame, event, function):
        if event == "c_return" and frame.f_code.co_name == "_evict_one" and function.__name__ == "acquire":
            raise KeyboardInterrupt

    monkeypatch.setattr(_lock, "MAX_OPEN", 1)
    with FileReceiver(tmp_path, lock_timeout=0.01) as store, ThreadPoolExecutor() as pool:
        handle = store.claim("first", Stamp(1))
        sys.setprofile(interrupt)
        try:
            with pytest.raises(KeyboardInterrupt):
                store.claim("second", Stamp(1))
        finally:
            sys.setprofile(None)
        pool.submit(handle.write, b"new").result()
        assert handle.read() == b"new"
