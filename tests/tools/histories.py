"""A builder of handwritten histories for the verifier's tests."""

from typing import Any

from zkfence.verify import History, Nodes, Operation
from zkfence_receivers import Token

LOCK = "0f3c9a1e/a"
COUNTER = "/zkfence/locks/a/1"


class HistoryBuilder:
    """Builds a history. Operations are sequential unless ``during`` gives their start and end times.

    Tokens are sequence numbers in epoch 1. The holder of token N is process ``pN``.
    """

    def __init__(self) -> None:
        self.history = History()
        self.nodes = Nodes()
        self._now = 0

    def add(
        self, process: str, action: str, outcome: str = "ok", *, during: tuple[int, int] | None = None,
        completion: dict[str, Any] | None = None, **fields: Any,
    ) -> Operation:  # fmt: skip
        """Append an operation. ``completion`` has the fields of its completion event."""
        begun, ended = during or (self._now + 1, self._now + 2)
        self._now = max(self._now, begun, ended)
        number = len(self.history.operations)
        operation = Operation(process, {"event": "invoke", "time": begun, "id": number, "action": action, **fields})
        operation.complete({"event": outcome, "time": ended, "id": number, **(completion or {})})
        self.history.operations.append(operation)
        return operation

    def grant(self, token: int, *, holder: str = "", **fields: Any) -> Operation:
        fields = {"lock": LOCK, "token": wire(token), "holder": holder or f"guid-{token}", **fields}
        during = fields.pop("during", None)
        return self.add(f"p{token}", "acquire", lock="a", during=during, completion=fields)

    def grant_with_node(self, token: int, created: int, deleted: int | None, prefix: str = "x", **fields: Any) -> None:
        """Add a grant whose node existed from transaction ``created`` to transaction ``deleted``."""
        path = f"{COUNTER}/{prefix}-{token:010d}"
        self.nodes._create(path, token, created)
        if deleted is not None:
            self.nodes._delete(path, deleted)
        self.grant(token, session=hex(token), node=path, **fields)

    def request(self, action: str, token: int, outcome: str = "ok", **fields: Any) -> Operation:
        fields = {"resource": "r", "lock": LOCK, "token": wire(token), "holder": f"guid-{token}", **fields}
        return self.add(f"p{token}", action, outcome, **fields)

    def read(self, token: int, value: str, **fields: Any) -> Operation:
        return self.request("read", token, completion={"value": value}, mode="read", **fields)

    def append(self, token: int, op: int, base: str, line: str, outcome: str = "ok", **fields: Any) -> str:
        """Add a write that appends a line, and return the new value, which spells out its lines."""
        value = f"{len(base) + len(line)}:{base.partition(':')[2]}{line}"
        self.request("write", token, outcome, op=op, value=value, base=base, added=f"{line}\n", **fields)
        return value

    def mark(self, token: int | None) -> Operation:
        return self.add("p0", "mark", resource="r", completion={"mark": None if token is None else wire(token)})


def wire(token: int) -> str:
    return str(Token.of(1, token))
