"""A failed resend keeps its error class, and warns that the first attempt may have been applied."""

import asyncio

import pytest

from zkfence_receivers import FileReceiver, OutcomeUnknown, StaleToken, StoreFailed, aio
from zkfence_receivers.conformance import stamp

SENDERS = {
    "blocking": lambda store, sent: store.apply_stamped("r", b"data", sent),
    "asyncio": lambda store, sent: asyncio.run(aio.in_threads(store).apply_stamped("r", b"data", sent)),
    "folder": lambda store, sent: store.apply_stamped_files("r", {"name": b"data"}, sent),
}


@pytest.mark.parametrize("send", SENDERS.values(), ids=SENDERS)
def test_failed_resend_has_warning(tmp_path, send):
    with FileReceiver(tmp_path / "store") as store:
        send(store, stamp(7))
        send(store, stamp(8))
        with pytest.raises(StaleToken) as rejected:
            send(store, stamp(7))
    with pytest.raises(StoreFailed) as failed:
        send(store, stamp(8))
    for caught in rejected, failed:
        [note] = caught.value.__notes__
        assert "may have been applied" in note


def test_advice_to_resend_warns_against_restarting_job():
    assert "do not restart the job" in str(OutcomeUnknown("r", stamp(7), "timeout"))
