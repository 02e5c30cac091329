"""Drill of docs/runbooks/replace-namespace.md: after the namespace's epochs have ended, and ahead of that."""

import pytest

import zkfence
from tests.tools.counters import age_namespace

from .tools.ledgers import ACCOUNTS
from .tools.procedures import code_blocks, run

OLD, NEW = "/orders", "/orders-2"
BUSY, (ORDINARY, PAUSED) = ACCOUNTS[:-2], ACCOUNTS[-2:]


@pytest.mark.parametrize("is_planned", [False, True], ids=["exhausted", "planned"])
def test_all_accounts_move_to_new_namespace(bank, ensemble, is_planned):
    use_up_epochs, tidy, close = code_blocks("replace-namespace.md", "Steps")
    bank.namespace, bank.active = OLD, BUSY
    bank.start()
    bank.wait_for_progress()
    with bank.connect() as zk:
        # An ordinary lock stays until it is tidied. It holds the floor back, so the later marks remain too.
        with zkfence.FencedLock(zk, ORDINARY) as grant:
            bank.save(ORDINARY, grant)
        # Neither a mark nor the present floor rejects this stamp.
        with zkfence.FencedLock(zk, PAUSED, temporary=True) as grant:
            bank.save(PAUSED, grant)
    bank.wait_for_transfers()
    if not is_planned:
        bank.stop()
        age_namespace(ensemble, 2**32 - 20, OLD)
        bank.expected_errors = (zkfence.EpochExhausted,)
        bank.start()
        bank.wait_for_error(zkfence.EpochExhausted)
        assert bank.last_epoch > 2**32 - 20

    bank.stop()
    locked_out = bank.locked_out(NEW)
    assert locked_out
    if is_planned:
        assert "epochs left" in run(bank, close, status=1)
        run(bank, use_up_epochs)
    else:
        assert "can still be acquired" in run(bank, close, status=1)
    assert bank.marked() == locked_out
    bank.replay()
    run(bank, tidy)
    run(bank, close)
    assert not bank.marked()
    bank.replay()

    bank.namespace, bank.active = NEW, ACCOUNTS
    bank.start()
    bank.wait_for_progress()
    assert bank.replay().keys() >= {ORDINARY, PAUSED}
    bank.audit()
