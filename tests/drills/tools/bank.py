"""The workload of every drill: transfers between accounts under temporary locks, with scheduled retirement."""

import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import zkfence
from tests.tools.waiting import eventually
from zkfence_receivers import OutcomeUnknown, StaleToken, Stamp, StoreFailed, UnsafeStore, WrongNamespace

from .ledgers import ACCOUNTS, OPENING_BALANCE, PREFIX, Ledger, Transfer

UNAVAILABLE: Final = (
    StoreFailed,
    UnsafeStore,
    OutcomeUnknown,
)  # what docs/operations/maintenance.md tells workers to expect
_WORKERS: Final = 3
# Workers contend for a few accounts and then move on, so that ZooKeeper can remove the locks of the others.
_WINDOW: Final = 3
_JOBS_PER_STEP: Final = 2
_JOBS_PER_SAVE: Final = 11
_JOB_INTERVAL: Final = 0.03  # seconds
_RETIREMENT_INTERVAL: Final = 0.1
_SESSION_TIMEOUT: Final = 30.0


class _Saved(NamedTuple):
    account: str
    stamp: Stamp
    tick: int
    has_written: bool


class _Rollback(Exception):
    pass


class Task:
    """Threads that each repeat a job with a separate client and receiver. They can be stopped and started again."""

    def __init__(self, bank: Bank, job: Callable[[zkfence.Client, Any], None], threads: int, interval: float) -> None:
        self._bank, self._job, self._size, self._interval = bank, job, threads, interval
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []
        self._succeeded: dict[threading.Thread, float] = {}  # when each thread's last successful job began

    def start(self) -> None:
        assert not self._threads
        self._stopping.clear()
        self._threads = [threading.Thread(target=self._run, daemon=True) for _ in range(self._size)]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopping.set()
        eventually(lambda: not any(thread.is_alive() for thread in self._threads), "the jobs finish")
        self._threads = []

    def has_succeeded_since(self, moment: float) -> bool:
        return all(self._succeeded.get(thread, 0.0) > moment for thread in self._threads)

    def _run(self) -> None:
        with self._recording_errors(), self._bank.connect() as zk, self._bank.ledger.open() as store:
            while not self._stopping.wait(self._interval):
                with self._recording_errors():
                    began = time.monotonic()
                    self._job(zk, store)
                    self._succeeded[threading.current_thread()] = began

    @contextmanager
    def _recording_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._bank.errors.append(error)


class Bank:
    """The tasks that use a ledger, and a record of what was acknowledged.

    ``active`` has the accounts that workers use. ``expected_errors`` has those that a task may get; others fail the
    drill. Tasks read ``namespace`` when they start.
    """

    def __init__(self, hosts: str, ledger: Ledger) -> None:
        self.hosts, self.ledger = hosts, ledger
        self.namespace = "/zkfence"
        self.active = ACCOUNTS
        self.expected_errors: tuple[type[Exception], ...] = ()
        self.errors: list[Exception] = []
        self.retired = 0
        self.last_epoch = 0
        self.workers = Task(self, self._work, _WORKERS, _JOB_INTERVAL)
        self.retirement = Task(self, self._retire, 1, _RETIREMENT_INTERVAL)
        self._jobs = itertools.count()
        # Events are ordered by ticks, because the order of tokens is under test.
        self._ticks = itertools.count(1)
        self._mutex = threading.Lock()
        self._acknowledged: list[Transfer] = []  # for each account, in the order of the commits
        self._unknown: set[Transfer] = set()
        self._written = dict.fromkeys(ACCOUNTS, 0)  # when the last acknowledged writer began to acquire
        self._saved: list[_Saved] = []

    def connect(self, namespace: str | None = None) -> zkfence.Client:
        return zkfence.connect(self.hosts, namespace=namespace or self.namespace, session_timeout=_SESSION_TIMEOUT)

    def start(self) -> None:
        """Start the workers, and the retirement once they have created the namespace."""
        self.workers.start()
        with self.connect() as zk:
            self.wait_for(lambda: zk.exists(f"{self.namespace}/epoch"), "the namespace exists")
        self.retirement.start()

    def stop(self) -> None:
        self.workers.stop()
        self.retirement.stop()

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        """Like `eventually`, but fail as soon as a task gets an unexpected error."""

        def is_met() -> object:
            self._raise_unexpected()
            return condition()

        eventually(is_met, what, every=0.05)

    def wait_for_transfers(self, accounts: Iterable[str] | None = None) -> None:
        """Wait until a new holder has written each account, by default each active one."""
        now, names = next(self._ticks), list(accounts or self.active)
        self.wait_for(lambda: all(self._written[name] > now for name in names), f"transfers reach {names}")

    def wait_for_progress(self) -> None:
        """Wait until every active account has been written again, and more marks have been retired."""
        before = self.retired
        self.wait_for_transfers()
        self.wait_for(lambda: self.retired > before, "marks are retired")

    def wait_for_error(self, kind: type[Exception]) -> None:
        before = len(self.errors)
        self.wait_for(lambda: any(isinstance(each, kind) for each in self.errors[before:]), f"a {kind.__name__}")

    def wait_for_recovery(self) -> None:
        """Wait until every worker has completed another transfer. Print the time, which `pytest -rP` shows."""
        began = time.monotonic()
        self.wait_for(lambda: self.workers.has_succeeded_since(began), "every worker recovers")
        print(f"recovered in {time.monotonic() - began:.2f} s, after", Counter(type(e).__name__ for e in self.errors))

    def marked(self) -> set[str]:
        """Return the accounts that have a mark."""
        return self.ledger.marked()

    def locked_out(self, namespace: str | None = None) -> set[str]:
        """Return the accounts that reject a new holder from that namespace. The store is not changed."""
        found = set()
        with self.connect(namespace) as zk, self.ledger.open() as store:
            for account in ACCOUNTS:
                try:
                    with (
                        zkfence.FencedLock(zk, account, temporary=True) as grant,
                        store.transaction(account, grant),
                    ):
                        raise _Rollback
                except WrongNamespace:
                    found.add(account)
                except _Rollback:
                    pass
        return found

    def save(self, account: str, grant: zkfence.Grant, *, has_written: bool = False) -> None:
        """Save what a paused holder would send later. Only the store can reject a stamp or a delegate."""
        with self._mutex:
            stamp = grant.stamp(account) if len(self._saved) % 3 else grant.delegate()
            self._saved.append(_Saved(account, stamp, next(self._ticks), has_written))

    @contextmanager
    def stale_holders(self) -> Iterator[None]:
        """Until the block ends, some saved stamps are rejected only by a floor, and others only by a mark."""
        *others, by_floor, by_mark = ACCOUNTS
        self.active = tuple(others)
        self.wait_for_progress()
        with self.connect() as zk:

            def replace_holder(account: str) -> None:
                with self.ledger.open() as store:
                    self._transfer(zk, store, account, others[0], save=True)
                    with zkfence.FencedLock(zk, account, temporary=True) as grant:
                        self.save(account, grant)
                    self._transfer(zk, store, account, others[0])

            replace_holder(by_floor)
            self.wait_for(lambda: self.marked().isdisjoint({by_floor, by_mark}), "their marks are retired")
            with zkfence.FencedLock(zk, f"{PREFIX}oldest", temporary=True):  # the floor cannot pass it
                replace_holder(by_mark)
                yield
        self.active = ACCOUNTS

    @contextmanager
    def until_restore(self) -> Iterator[None]:
        """Take a backup in this block. The workers continue and then stop, and only earlier transfers must survive."""
        with self._mutex:
            count, written = len(self._acknowledged), self._written.copy()
        yield
        self.wait_for_recovery()
        self.stop()
        self._unknown.update(self._acknowledged[count:])
        self._acknowledged, self._written = self._acknowledged[:count], written

    def replay(self, ledger: Ledger | None = None) -> Counter[str]:
        """Assert that the stamps of all replaced holders are rejected. Return their number for each account."""
        with self._mutex:
            replaced = [each for each in self._saved if each.tick < self._written[each.account]]
        ledger = ledger or self.ledger
        with ledger.open() as store:
            for account, stamp, *_ in replaced:
                try:
                    ledger.overwrite(store, account, stamp)
                except StaleToken, WrongNamespace:
                    continue
                raise AssertionError(f"{account} accepted the stamp of a replaced holder: {stamp.to_json()}")
        assert {each.has_written for each in replaced} == {True, False}, "both kinds of stamps must be replayed"
        return Counter(each.account for each in replaced)

    def audit(self) -> None:
        """Stop the workers, and assert what every drill must preserve. The retirement must be running."""
        self.workers.stop()
        with self.connect() as zk, self.ledger.open() as store:
            for source, target in zip(ACCOUNTS[::2], ACCOUNTS[1::2], strict=True):
                self._transfer(zk, store, source, target)  # raises if an account is locked out
        assert self.replay().total() == len(self._saved)
        self.wait_for(lambda: not self.marked(), "all marks are retired")
        self.replay()  # now only the floors can reject them
        self.retirement.stop()
        self._raise_unexpected()
        self._audit_ledger()

    def _audit_ledger(self) -> None:
        balances, journal = self.ledger.balances(), self.ledger.journal()
        assert sum(balances.values()) == OPENING_BALANCE * len(ACCOUNTS)
        assert len(journal) == len(set(journal))
        for account in ACCOUNTS:
            assert balances[account] == OPENING_BALANCE + sum(each.changes.get(account, 0) for each in journal)
            # Acknowledged transfers were committed, in order, and those that reported a failure were not.
            committed = [each for each in journal if each.source == account and each not in self._unknown]
            assert committed == [each for each in self._acknowledged if each.source == account]

    def _work(self, zk: zkfence.Client, store: Any) -> None:
        job, active = next(self._jobs), self.active
        window = [active[(job // _JOBS_PER_STEP + offset) % len(active)] for offset in range(_WINDOW)]
        source, target = random.sample(window, 2)
        if job % _JOBS_PER_SAVE == 0:
            with zkfence.FencedLock(zk, source, temporary=True) as grant:
                self.save(source, grant)
        self._transfer(zk, store, source, target, save=job % _JOBS_PER_SAVE == 1)

    def _transfer(self, zk: zkfence.Client, store: Any, source: str, target: str, *, save: bool = False) -> None:
        transfer = Transfer(next(self._ticks), source, target, random.randint(1, 100))
        with zkfence.FencedLocks(zk, [source, target], temporary=True) as grants:
            try:
                self.ledger.apply(store, grants, transfer)
            except OutcomeUnknown:
                self._unknown.add(transfer)
                raise
            with self._mutex:
                self._acknowledged.append(transfer)
                for account in grants:
                    self._written[account] = max(self._written[account], transfer.began)
                    self.last_epoch = max(self.last_epoch, grants[account].token.epoch)
            if save:
                self.save(source, grants[source], has_written=True)

    def _retire(self, zk: zkfence.Client, store: Any) -> None:
        self.retired += self.ledger.retire(zk, store)

    def _raise_unexpected(self) -> None:
        for error in self.errors:
            if not isinstance(error, self.expected_errors):
                raise error
