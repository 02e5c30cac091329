"""A sample outbox with entries in every state: sent, awaiting a retry, dead-lettered, blocked by a failure, and new."""

from contextlib import nullcontext

from zkfence_receivers import Outbox, Stamp
from zkfence_receivers.words import Stamps

from .places import text_of


class Grant:
    """A fake grant for a single resource."""

    def __init__(self, token):
        self._stamps = Stamps(Stamp(token, "4711c0ffee/outbox", f"holder-{token}", op=1), lambda: None)

    def stamps(self, resource):
        return self._stamps


class Term(nullcontext):
    """A fake leadership term that lasts until the relay is idle."""

    is_stopped = False

    def __init__(self, token):
        super().__init__(Grant(token))

    def lasts(self, seconds=0.0):
        return seconds == 0


def add(store, resource, body, *, token):
    with store.claim(resource, Grant(token)).transaction() as connection:
        return [Outbox(store).add(connection, resource, body), resource, text_of(body)]


def as_json(entry):
    fields = {name: getattr(entry, name) for name in ("key", "resource", "tries", "error", "set_aside")}
    return fields | {"body": text_of(entry.body)}


def fill(store):
    """Populate the outbox and return the entries that a later version must find."""

    def fail(entry):
        raise RuntimeError("503")

    outbox = Outbox(store)
    add(store, "order-1", b"sent", token=1)
    outbox.relay([Term(1)], lambda entry: b"accepted")
    unsent = [add(store, "order-1", b"dead letter", token=2), add(store, "order-1", b"blocked", token=3)]
    outbox.relay([Term(2)], fail, tries=1)
    unsent.append(add(store, "order-2", b"to be retried", token=4))
    outbox.relay([Term(3)], fail)
    unsent += [add(store, "Bücher:7", bytes(range(256)), token=5), add(store, "Bücher:7", b"", token=6)]
    return {"unsent": unsent, "failed": [as_json(entry) for entry in outbox.failed()]}
