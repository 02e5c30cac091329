"""Mutants: deliberate bugs in the protocol core, the admission rule or the model store.

The simulator must detect each one: ``python -m tests.simulation.hunt``. A mutant patches the source text of a function
and replaces its code object in this process. No file is modified. If two checks guard against the same bug, the mutant
removes both.
"""

import inspect
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import CodeType
from typing import Any, Final, NamedTuple

from zkfence._core import (
    _acquire,
    _attempt,
    _cache,
    _downgrade,
    _epochs,
    _first_contender,
    _floor,
    _layout,
    _namespace,
    _queue,
    _release,
    _shared_epoch,
)
from zkfence_receivers.words import _admit, _numbering

from .faults import Faults
from .store import Store
from .worker import Worker


class Mutant(NamedTuple):
    name: str
    changes: Mapping[Any, Mapping[str, str]]
    """Source replacements for each function, as ``{old text: new text}``."""

    @contextmanager
    def applied(self) -> Iterator[None]:
        originals = {function: function.__code__ for function in self.changes}
        for function, changes in self.changes.items():
            function.__code__ = _changed(function, changes)
        try:
            yield
        finally:
            for function, code in originals.items():
                function.__code__ = code


def _changed(function: Any, changes: Mapping[str, str]) -> CodeType:
    source = textwrap.dedent(inspect.getsource(function)).removeprefix("@property\n")
    for line, other in changes.items():
        assert source.count(line) == 1, f"{function.__qualname__} has no such line any more: {line}"
        source = source.replace(line, other)
    names: dict[str, Any] = {}
    exec(compile(source, function.__code__.co_filename, "exec"), dict(function.__globals__), names)
    code: CodeType = names[function.__name__].__code__
    return code


MUTANTS: Final = (
    Mutant(
        "adopts the node of another session",
        {
            _release._find_nodes: {"owner == session_id and guid in guids": "guid in guids"},
            _attempt.Attempt.queued: {"session_id if session_id == owner else owner": "session_id"},
        },
    ),
    Mutant(
        "looks its node up without a sync first",
        {_release._find_nodes: {"_, children = yield from read(Sync(counter),": "(children,) = yield from read("}},
    ),
    Mutant(
        "is granted without watching its own node",
        {vars(_queue.Queue)["_is_watched"].fget: {"self._attempt.connection == self._session.connection": "True"}},
    ),
    Mutant(
        "a reader waits for the reader in front",
        {_queue.Queue._blockers_from_listing: {"kind.compatible": "frozenset()"}},
    ),
    Mutant(
        "waits for the one in front of its predecessor",
        {_queue.Queue._blockers_from_listing: {"nearest[-kind.capacity :]": "nearest[:-1]"}},
    ),
    Mutant(
        "takes the predecessor's leaving for its turn",
        {
            _queue.Queue.run: {
                "wakeup = yield from self._wait_behind(blockers)": (
                    "yield from self._wait_behind(blockers); return (yield from self._grant())"
                )
            }
        },
    ),
    Mutant(
        "rolls with the lock read before /epoch",
        {
            _epochs._EpochLookup._read: {
                "Get(self._layout.epoch), Get(self._lock)": "Get(self._lock), Get(self._layout.epoch)",
                "epoch_node, lock_node, *proof =": "lock_node, epoch_node, *proof =",
            },
            _epochs._EpochLookup._swap: {"lock_node.stat.version": "-1"},
        },
    ),
    Mutant(
        "a reader leaves a watermark",
        {_queue.Queue._grant: {"self._attempt.kind.is_exclusive and ": ""}},
    ),
    Mutant(
        "trusts a watermark from a deleted namespace",
        {_queue.Queue._blockers_from_stat: {", counter.stat.czxid": ""}},
    ),
    Mutant(
        "takes a lock that is not free",
        {_acquire.Acquisition._is_first: {"and counter.stat.numChildren == 1": ""}},
    ),
    Mutant(
        "takes the second number for the first",
        {_acquire.Acquisition._is_first: {"number == 0": "number <= 1"}},
    ),
    Mutant(
        "goes on with the numbers of an earlier namespace",
        {_cache.CachedLock.is_sealed: {"session.is_unbroken(self.namespace.seal)": "True"}},
    ),
    Mutant(
        "follows one who never had the lock",
        {_queue.Queue._is_handed_over: {"PastHolder(path, blocker.czxid, namespace.id) in fired": "path in fired"}},
    ),
    Mutant(
        "takes a place in line that it has lost",
        {
            _queue.Queue._blockers_from_listing: {
                'if not listing.order.has(attempt.path.rpartition("/")[2], self._number):': "if False:"
            }
        },
    ),
    Mutant(
        "takes any only child for its own node",
        {_queue.Queue.run: {"is_confirmed = False": "is_confirmed = True"}},
    ),
    Mutant(
        "a lock that is made again begins with epoch 1",
        {
            _epochs._EpochLookup._swap: {"max(issued, self._occupied) + 1": "1 if lock_node is None else issued + 1"},
            _epochs._EpochLookup._use_or_open: {"if cached.epoch > issued": "if False"},
        },
    ),
    Mutant(
        "computes an epoch without a look at the namespace",
        {_epochs._EpochLookup._swap: {"namespace.version": "-1"}},
    ),
    Mutant(
        "an adopted namespace has the version of the lost one",
        {_namespace.create_namespace: {" if issued else ": " if False else "}},
    ),
    Mutant(
        "goes on where the counter stands still",
        {_acquire.Acquisition._try_once: {"0 <= number < self._ceiling": "0 <= number"}},
    ),
    Mutant(
        "does not look at older epochs",
        {_queue.Queue._read_snapshot: {"() if cached.older_epochs_empty else": "() if True else"}},
    ),
    Mutant(
        "a namespace that is made again has its old id",
        {_namespace.find_namespace: {"dump(id=fresh_id())": 'dump(id="id0")'}},
    ),
    Mutant(
        "becomes a reader in two steps",
        {
            _downgrade.downgrade: {
                "send_one(change)": "send_one(Delete(writer)); yield from send_one(Multi(change.operations[-1:]))"
            }
        },
    ),
    Mutant(
        "becomes a reader with another number",
        {_downgrade.downgrade: {"sequence_of(writer)": "sequence_of(writer) + 1"}},
    ),
    Mutant(
        "becomes a reader in a recreated namespace",
        {_downgrade.downgrade: {"unwrap(counter).czxid > attempt.czxid": "False"}},
    ),
    Mutant(
        "forgets that it may be a reader already",
        {_downgrade.downgrade: {"attempt.lost_creates, True": "attempt.lost_creates, attempt.lost_creates"}},
    ),
    Mutant(
        "forgets a create without an answer",
        {_release.leave: {"attempt.state is AttemptState.CREATING or attempt.lost_creates": "False"}},
    ),
    Mutant(
        "follows whoever has left the path, in an earlier namespace too",
        {
            _queue.Queue._is_handed_over: {
                "PastHolder(path, blocker.czxid, namespace.id) in fired": (
                    "any(type(each) is PastHolder and each.path == path for each in fired)"
                )
            }
        },
    ),
    Mutant(
        "cache: an only child is taken for the own node without pzxid",
        {_acquire.Acquisition._is_first: {" and counter.stat.pzxid == self._attempt.czxid": ""}},
    ),
    Mutant(
        "cache: the seal is not checked after the create",
        {_acquire.Acquisition._try_once: {"if cached.is_sealed(session):": "if True:"}},
    ),
    Mutant(
        "cache: a listing is trusted after the seal broke",
        {
            _queue.Queue._read_snapshot: {
                " and cached.is_sealed(self._session)": "",
                "elif not cached.is_sealed(self._session):": "elif False:",
            }
        },
    ),
    Mutant(
        "cache: a lock is assumed to have one counter path",
        {_epochs.cache_entry: {"node.stat.numChildren == 1": "True"}},
    ),
    Mutant(
        "handoff: from a contender that was not first",
        {_queue.Queue._is_handed_over: {" and blockers.is_only": ""}},
    ),
    Mutant(
        "handoff: on any event",
        {_queue.Queue._is_handed_over: {"Deleted(path, namespace.seal) in fired": "path in fired"}},
    ),
    Mutant(
        "handoff: on an event from an earlier namespace",
        {
            _queue.Queue._is_handed_over: {
                "Deleted(path, namespace.seal) in fired": (
                    "any(type(each) is Deleted and each.path == path for each in fired)"
                )
            }
        },
    ),
    Mutant(
        "handoff: from an earlier release",
        {_queue.Queue._watch: {" and allows_handoff(node.data)": ""}},
    ),
    Mutant(
        "handoff: from a closing session to itself",
        {
            _queue.Queue._watch: {" and owner != self._attempt.session_id": ""},
            _queue.Queue.__init__: {" and not cached.prediction.is_alone": ""},
        },
    ),
    Mutant(
        "handoff: counts a predecessor that may have left",
        {_queue.Queue._blockers_from_stat: {" and path not in self._watched": ""}},
    ),
    Mutant(
        "handoff: to a deleted node",
        {_queue.Queue._wait_for: {" and self._is_watched": ""}},
    ),
    Mutant(
        "handoff: a downgrade looks like a release",
        {_downgrade.downgrade: {"if allows_handoff(own.data)": "if False"}},
    ),
    Mutant(
        "shared epoch: deletions are ignored",
        {_shared_epoch._reserve: {" or deletions(locks) != shared.deletions": ""}},
    ),
    Mutant(
        "shared epoch: deletions are counted too early",
        {
            _shared_epoch._reserve: {
                "reservation, Exists(layout.locks)": "Exists(layout.locks), reservation",
                "created, locks, node,": "locks, created, node,",
            }
        },
    ),
    Mutant(
        "shared epoch: /epoch is read before the deletions",
        {
            _shared_epoch.share_epoch: {
                "locks, node, current": "node, locks, current",
                "Exists(layout.locks), Get(layout.epoch)": "Get(layout.epoch), Exists(layout.locks)",
            }
        },
    ),
    Mutant(
        "shared epoch: it is not issued",
        {_shared_epoch._issue: {'b"%d" % epoch': "node.data", "if is_issued else None": ""}},
    ),
    Mutant(
        "shared epoch: it is renewed from a read before the placeholder",
        {
            _shared_epoch._reserve: {
                "reservation, Exists(layout.locks), Get(layout.epoch)": (
                    "Get(layout.epoch), reservation, Exists(layout.locks)"
                ),
                "created, locks, node,": "node, created, locks,",
            }
        },
    ),
    Mutant(
        "temporary: the counter path is created without a contender",
        {
            _epochs._EpochLookup._swap: {
                "if attempt.path:": "if True:",
                "Delete(attempt.path), *": "*[Delete(attempt.path)][: bool(attempt.path)], *",
            }
        },
    ),
    Mutant(
        "temporary: a lost opening is taken for a failed one",
        {_first_contender.create_with_first_contender: {"isinstance(failure, ConnectionLost | None)": "False"}},
    ),
    Mutant(
        "shared epoch: a repair is ignored",
        {_shared_epoch.open_shared: {"namespace.version": "-1"}},
    ),
    Mutant(
        "shared epoch: a placeholder that was rolled is opened",
        {_shared_epoch.open_shared: {"0 if lock_node is None": "-1 if lock_node is None"}},
    ),
    Mutant(
        "shared epoch: a lock that was rolled is reopened",
        {_shared_epoch.open_shared: {"lock_node.stat.version": "-1"}},
    ),
    Mutant(
        "shared epoch: a lock is reopened in an epoch that it had before",
        {_shared_epoch._reserve: {"former < shared.epoch": "shared.epoch"}},
    ),
    Mutant(
        "shared epoch: a recreated lock is reopened",
        {_shared_epoch._reserve: {" and is_same:": ":"}},
    ),
    Mutant(
        "aged: deletions are counted with a saturated cversion",
        {_shared_epoch.deletions: {" or locks.cversion < 0": ""}},
    ),
    Mutant(
        "aged: a negative version means that no epoch is left",
        {_layout.epochs_left: {"(-1 - version) % 2**32": "2**31 - 1 - version if version >= 0 else 0"}},
    ),
    Mutant(
        "aged: /epoch is set with the version -1",
        {_layout.epochs_left: {"(-1 - version) % 2**32": "EPOCHS"}},
    ),
    Mutant(
        "shared epoch: the marker stays behind",
        {_release.leave: {"yield from remove_marker(attempt)": "pass"}},
    ),
    Mutant(
        "shared epoch: slots use it",
        {_shared_epoch.may_share: {"not may_be_slot(attempt.lock_name)": "True"}},
    ),
    Mutant(
        "shared epoch: a recreated lock is opened",
        {
            _shared_epoch.open_shared: {"Delete(attempt.marker),": ""},
            _first_contender.create_with_first_contender: {'attempt.marker = ""': "yield from remove_marker(attempt)"},
        },
    ),
    Mutant(
        "floor: a mark is deleted before the floor is raised",
        {
            Faults._retiring: {
                "store.raise_floor": (
                    'store.retire_one(f"{each}/{names}", floor); yield core.Backoff(6); store.raise_floor'
                )
            }
        },
    ),
    Mutant(
        "floor: it is not checked",
        {_admit._admit_unmarked: {"stamp.token < floor": "False"}},
    ),
    Mutant(
        "floor: a recreated mark readmits stale readers",
        {_admit._admit_unmarked: {"written=Token(floor - 1)": "written=None"}},
    ),
    Mutant(
        "floor: cached shared epochs are ignored",
        {_floor.find_floor: {"yield from _end_shared_epochs(layout)": "pass"}},
    ),
    Mutant(
        "floor: placeholders are ignored",
        {_floor.find_floor: {"yield from _cancel_creation(lock, children)": "()"}},
    ),
    Mutant(
        "floor: an opening that was faster is ignored",
        {_floor._cancel_creation: {"return _children(listing)": "return ()"}},
    ),
    Mutant(
        "floor: older counter paths are ignored",
        {_floor.find_floor: {"for epoch in epochs_in(children):": "for epoch in epochs_in(children)[-1:]:"}},
    ),
    Mutant(
        "floor: it is above the next epoch",
        {_floor.find_floor: {"last + 1": "last + 2"}},
    ),
    Mutant(
        "floor: a former id's marks are deleted before the floor has passed the adoption",
        {vars(_floor.Floor)["retirable_ids"].fget: {"self.epoch > self.identity.cutoff": "True"}},
    ),
    Mutant(
        "floor: a former id is closed while it has holders",
        {_floor.Floor.by_id: {"min(self.epoch, self.identity.cutoff + 1)": "self.identity.cutoff + 1"}},
    ),
    Mutant(
        "tokens are compared as floats",
        {_admit._admit_writer: {"stamp.token < mark.token": "float(stamp.token) < float(mark.token)"}},
    ),
    Mutant(
        "a reader's claim lowers the mark",
        {_admit._admit_reader: {"(mark is None or stamp.token > mark.token)": "True"}},
    ),
    Mutant(
        "a copy of a request is carried out again",
        {_admit._admit_writer: {"stamp.op <= mark.op": "stamp.op < mark.op"}},
    ),
    Mutant(
        "an op is used twice",
        {_numbering.RequestCounter.take: {"offset + 1": "1"}},
    ),
    Mutant(
        "the mark is in memory only",
        {Store._persist: {"Record(mark, data)": "Record(self._disk.get(resource, Record()).mark, data)"}},
    ),
    Mutant(
        "check and write are two steps",
        {Store._arrive: {"self._apply(pending": "self._world.timeline.after(0.1, self._apply, pending"}},
    ),
    Mutant(
        "an op is recorded without its data",
        {Store._without_op: {"return before": "return after"}},
    ),
    Mutant(
        "does not claim before it reads",
        {
            Worker._use: {
                "if not is_certain and (yield": "if False and (yield",
                "stamps.reading(), claimed=True": "stamps.reading()",
                "payload, claimed=True": "payload",
            }
        },
    ),
)
