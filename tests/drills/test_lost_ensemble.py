"""Drill of docs/runbooks/repair.md, "ZooKeeper was rebuilt", with workers that return before the operator does."""

import shlex
import shutil

import zkfence
from zkfence_receivers import WrongNamespace

from .tools.ledgers import ACCOUNTS
from .tools.procedures import code_blocks, run

BUSY, DORMANT = ACCOUNTS[:-8], ACCOUNTS[-8:]
PAUSED = DORMANT[4]


def test_all_accounts_recover_after_late_adoption(bank, ensemble):
    adopt, retire, _ = code_blocks("repair.md", "ZooKeeper was rebuilt")
    (node,) = ensemble.nodes
    bank.start()
    bank.wait_for_progress()
    bank.active = BUSY
    bank.wait_for_transfers()
    bank.wait_for(lambda: bank.marked().isdisjoint(DORMANT), "the dormant accounts have no marks")
    with bank.connect() as zk, zkfence.FencedLock(zk, PAUSED, temporary=True) as grant:
        # Neither a mark nor the floor rejects this holder, and the floor cannot pass it, so later marks remain.
        bank.save(PAUSED, grant)
        bank.wait_for_transfers()
        bank.stop()
    node.kill()
    shutil.rmtree(node.folder / "data" / "version-2")
    ensemble.restart()

    # The workers create a namespace with an interim ID, under which they can use only the accounts without a mark.
    of_lost_id = bank.marked()
    bank.active, bank.expected_errors = ACCOUNTS, (WrongNamespace,)
    bank.start()
    bank.wait_for_error(WrongNamespace)
    bank.wait_for_transfers([PAUSED])
    assert bank.locked_out() == of_lost_id
    bank.active = BUSY
    with bank.connect() as zk:
        bank.wait_for(lambda: not zk.exists(f"{bank.namespace}/locks/{PAUSED}"), "the account's lock is removed")
    assert "WARNING  no mark was retired" in run(bank, retire)
    assert PAUSED in bank.marked()  # only this mark rejects the paused holder
    assert bank.replay()[PAUSED]

    bank.retirement.stop()  # its next run would hide whether the documented command works
    advised = shlex.split(bank.errors[0].command)
    adopt = adopt.replace("--above-store ANOTHER_STORE_URL", "").replace("STORE_URL", shlex.quote(bank.ledger.url))
    run(bank, adopt, id=advised[advised.index("--id") + 1])
    locked_out = bank.locked_out()
    assert PAUSED in locked_out
    assert locked_out.isdisjoint(of_lost_id)
    bank.replay()
    run(bank, retire)
    assert PAUSED not in bank.marked()
    assert not bank.locked_out()
    assert bank.replay()[PAUSED]  # no holder has written it since, so only a floor rejects these stamps

    bank.active = ACCOUNTS
    bank.retirement.start()
    bank.wait_for_progress()
    bank.audit()
