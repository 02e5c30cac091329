"""Drill of passing epoch 2**31, where the version of the namespace's counter turns negative. It needs no operator."""

import re

from tests.tools.counters import age_namespace

from .tools.procedures import code_blocks, run

HALF = 2**31


def test_transfers_continue_past_half_of_the_epochs(bank, ensemble):
    (check,) = code_blocks("upgrade-zookeeper.md", "Steps")
    bank.start()
    bank.wait_for_progress()
    bank.stop()
    age_namespace(ensemble, HALF - 20, locks_created=2**30 - 20)

    bank.start()
    bank.wait_for(lambda: bank.last_epoch > HALF + 20, "workers pass the half")
    bank.replay()
    bank.wait_for_progress()
    assert re.search(r"\b50(\.0+)? ?%", run(bank, check))

    bank.audit()
