"""Append to a report under a lock, then check that a stale write is rejected."""

import sys

import zkfence
from zkfence import FencedLock, LockTimeout
from zkfence_receivers import FileReceiver, OutcomeUnknown, StaleToken

hosts, folder = sys.argv[1:]

with zkfence.connect(hosts, session_timeout=10.0) as zk, FileReceiver(folder, lock_timeout=5.0) as store:
    lock = FencedLock(zk, "reports/7", info="nightly run")
    with lock as grant:
        report = store.claim("report-7", grant)
        report.write((report.read() or b"") + b"one more line\n")
        grant.on_lost(lambda grant: print("lost", grant.lock_name))
        grant.check()
        assert grant.remaining() > 0 and not grant.lost.is_set()
        late = grant.stamp("report-7")
        try:
            FencedLock(zk, "reports/7").acquire(timeout=0.1)
        except (zkfence.WouldDeadlock, LockTimeout) as error:
            assert isinstance(error, zkfence.ZkfenceError)
        holder = lock.holder()
        assert holder is not None and holder.info == "nightly run" and holder.token == grant.token
    with lock.acquire(timeout=5.0) as grant:
        report = store.claim("report-7", grant)
        try:
            store.apply_stamped("report-7", b"an old report", late)
        except StaleToken as error:
            print(error.stamp.token.dotted, "is older than", error.mark.token.dotted)
        except OutcomeUnknown:
            raise
        folders = store.claim_folder("job-7", grant)
        with folders.batch() as files:
            files.write("a.csv", b"a")
            files.delete("c.csv")
        assert folders.names() == ["a.csv"]
        print(report.read().decode(), end="")
        assert report.delete()
    grant = lock.try_acquire()
    assert grant is not None
    grant.release()
    grant.release()
