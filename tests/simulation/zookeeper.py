"""A minimal model of ZooKeeper.

One leader commits transactions serially and keeps every state. A connection is served from a *view*, a state that may
lag behind. It executes requests in order and delivers watch events before any response that reflects the change.
Sequence numbers saturate at a low maximum, and versions wrap around.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from zkfence._core import _operations as core

from .randomness import Randomness

END: Final = 7  # sequence numbers saturate at this value
SATURATED: Final = -2  # the cversion of a childless node whose count of creations has stopped at 2**31 - 1


class Entry(NamedTuple):
    """A node and its stat fields, named as in ZooKeeper."""

    data: bytes
    czxid: int
    version: int = 0
    ephemeralOwner: int = 0  # noqa: N815
    pzxid: int = 0
    sequence: int = 0
    children: tuple[str, ...] = ()
    cversion: int = 0
    is_container: bool = False

    @property
    def numChildren(self) -> int:  # noqa: N802
        return len(self.children)


LOCAL: Final = frozenset({core.Get, core.Exists, core.Children})  # reads served without contacting the leader

Tree = Mapping[str, Entry]


def _wrapped(number: int) -> int:
    """Return the number as a Java int."""
    return int.from_bytes((number % 2**32).to_bytes(4), signed=True)


def _counted(cversion: int, children: int) -> int:
    """Return a node's next ``cversion``, which is twice its count of creations, less its children."""
    is_saturated = SATURATED - 100 < cversion <= SATURATED
    return SATURATED - children if is_saturated else _wrapped(cversion + 1)


class Deletion(str):
    """The path in a deletion event. A plain string is a change of data."""

    __slots__ = ()


class Draft:
    """An uncommitted transaction on a copy of the tree."""

    def __init__(self, tree: Tree, zxid: int, session_id: int, rng: Randomness, end: int) -> None:
        self.tree = dict(tree)
        self.changed: list[str] = []  # nodes whose watches fire
        self._zxid = zxid
        self._session_id = session_id
        self._rng = rng
        self._end = end

    def apply(self, operation: Any) -> object:
        kind = type(operation)
        if kind is core.Create:
            return self.create(operation)
        if kind is core.Delete:
            self.delete(operation.path)
        elif kind is core.SetData:
            self.set_data(operation)
        elif kind is core.Check:
            if operation.version not in (-1, self._entry(operation.path).version):
                raise core.BadVersion
        else:
            assert kind is core.Multi, operation
            for index, part in enumerate(operation.operations):
                try:
                    self.apply(part)
                except core.NoNode:
                    raise core.NoNode(index) from None
        return None

    def set_data(self, change: core.SetData) -> None:
        entry = self._entry(change.path)
        if change.version not in (-1, entry.version):
            raise core.BadVersion
        self.tree[change.path] = entry._replace(data=change.data, version=_wrapped(entry.version + 1))
        self.changed.append(change.path)

    def create(self, create: core.Create) -> core.Created:
        parent_path, _, name = create.path.rpartition("/")
        parent_path = parent_path or "/"
        parent = self._entry(parent_path)
        path, owner = create.path, self._session_id if create.ephemeral else 0
        if create.contender:
            owner = self._session_id
            number = self._next_number(parent.sequence)
            path, name = path + number, name + number
        if path in self.tree:
            raise core.NodeExists
        entry = self.tree[path] = Entry(create.data, self._zxid, 0, owner, self._zxid, is_container=create.container)
        data, czxid, version, parent_owner, _, sequence, children, cversion, is_container = parent
        self.tree[parent_path] = Entry(
            data,
            czxid,
            version,
            parent_owner,
            self._zxid,
            min(sequence + 1, self._end),
            (*children, name),
            _counted(cversion, len(children) + 1),
            is_container,
        )
        return core.Created(path, entry)

    def _next_number(self, sequence: int) -> str:
        if sequence == self._end and self._rng.happens(0.2):
            return f"-{self._rng.randrange(1, 4):09d}"  # real servers do this for pipelined creates at overflow
        return f"{sequence:010d}"

    def delete(self, path: str) -> None:
        if self._entry(path).children:
            raise core.NotEmpty
        del self.tree[path]
        self.changed.append(Deletion(path))
        parent_path, _, name = path.rpartition("/")
        parent_path = parent_path or "/"
        parent = self.tree[parent_path]
        left = tuple([each for each in parent.children if each != name])
        self.tree[parent_path] = parent._replace(
            pzxid=self._zxid, children=left, cversion=_counted(parent.cversion, len(left))
        )

    def delete_all(self, path: str) -> None:
        # real tools delete in different orders
        for child in self._entry(path).children[:: 1 if self._zxid % 3 else -1]:
            self.delete_all(f"{path}/{child}")
        self.delete(path)

    def _entry(self, path: str) -> Entry:
        try:
            return self.tree[path]
        except KeyError:
            raise core.NoNode from None


class Leader:
    """The ZooKeeper leader, with the history of all states. The last state is the current one."""

    def __init__(self, rng: Randomness, end: int = END) -> None:
        self.states: list[Tree] = [{"/": Entry(b"", 0)}]
        self.changes: list[list[str]] = [[]]
        self.zxid = 0
        self.live: set[int] = set()
        self.late: dict[int, deque[core.Operation]] = {}  # delayed in-flight writes per session
        self._rng = rng
        self._end = end

    @property
    def tree(self) -> Tree:
        return self.states[-1]

    def draft(self, session_id: int = 0) -> Draft:
        return Draft(self.states[-1], len(self.states), session_id, self._rng, self._end)

    def commit(self, draft: Draft) -> None:
        self._order(draft.tree, draft.changed)

    def _order(self, tree: Tree, changed: list[str]) -> None:
        self.states.append(tree)
        self.changes.append(changed)
        self.zxid += 1

    def write(self, operation: core.Operation, session_id: int) -> object:
        """Apply a write and return its result or failure. A failed write also consumes a zxid."""
        draft = self.draft(session_id)
        try:
            result = draft.apply(operation)
        except core.Failure as failure:
            self._order(self.tree, [])
            return failure
        self.commit(draft)
        return result

    def write_late(self, session_id: int) -> core.Operation | None:
        """Apply the session's oldest delayed write, or discard it if the session has expired."""
        late = self.late.get(session_id)
        if not late:
            return None
        operation = late.popleft()
        if session_id not in self.live:
            return None
        self.write(operation, session_id)
        return operation

    def settle(self, session_id: int) -> None:
        """Apply or discard the session's delayed writes, which must not be ordered after its newer requests."""
        while self.late.get(session_id):
            if self._rng.happens(0.5):
                self.write_late(session_id)
            else:
                self.late[session_id].clear()

    def empty_containers(self) -> list[str]:
        """Return the containers that the server would select for removal: empty ones that once had a child."""
        return [
            path for path, entry in self.tree.items() if entry.is_container and entry.cversion and not entry.children
        ]

    def remove_container(self, path: str) -> None:
        """Delete a previously selected container if it has no children.

        As in ZooKeeper, this can happen long after the selection and may delete a recreated node, even a persistent
        one.
        """
        entry = self.tree.get(path)
        if entry is not None and not entry.ephemeralOwner:
            self.write(core.Delete(path), 0)

    def close(self, session_id: int) -> None:
        """Commit the closing of a session, which deletes its ephemeral nodes."""
        draft = self.draft()
        for path, entry in self.tree.items():
            if entry.ephemeralOwner == session_id:
                draft.delete(path)
        self.commit(draft)


Request = tuple[core.Operation, Any, int]  # (operation, batch, index in the batch)


class Connection:
    """The server side of one client connection."""

    def __init__(self, leader: Leader, session_id: int, view: int) -> None:
        self.leader = leader
        self.session_id = session_id
        self.view = view
        self.requests: deque[Request] = deque()
        self.out: deque[str | tuple[Request, object, int]] = deque()  # events, and responses with their view
        self.watches: set[str] = set()
        # Each flag is true while the corresponding step is scheduled.
        self.is_serving = self.is_delivering = self.is_advancing = False

    def advance(self, zxid: int) -> None:
        """Advance the view to ``zxid`` and queue the watch events that fire."""
        watches = self.watches
        while self.view < zxid:
            self.view += 1
            if watches:
                for path in self.leader.changes[self.view]:
                    if path in watches:
                        watches.discard(path)
                        self.out.append(path)

    def refuse(self, failure: core.Failure) -> None:
        """Fail the next request without executing it."""
        self.out.append((self.requests.popleft(), failure, self.view))

    def execute(self) -> object:
        """Execute the next request. For a write, the view catches up with the leader before the response is queued."""
        request = self.requests.popleft()
        result = self._result(request[0])
        self.out.append((request, result, self.view))
        return result

    def _result(self, operation: Any) -> object:
        kind = type(operation)
        if kind in LOCAL:
            entry = self.leader.states[self.view].get(operation.path)
            if entry is None:
                return core.NoNode()
            if kind is core.Get:
                if operation.watch or operation.seal:
                    self.watches.add(operation.path)
                return core.Node(entry.data, entry)
            return entry if kind is core.Exists else core.Listing(entry.children, entry)
        self.leader.settle(self.session_id)
        result = None if kind is core.Sync else self.leader.write(operation, self.session_id)
        self.advance(self.leader.zxid)
        return result
