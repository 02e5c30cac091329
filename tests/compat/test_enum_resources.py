"""Releases up to 0.5.2 name MySQL's lock after the formatted name of a resource that is an enum member."""

import subprocess
import sys
from enum import Enum

import pytest

from zkfence_receivers import MySQLReceiver, OutcomeUnknown, Stamp

from .tools import places
from .tools.baselines import environment_for

Name = Enum("Name", {"RESOURCE": "daily/report"}, type=str)
OLD_CLAIM = """
import enum, sys
from zkfence_receivers import MySQLReceiver, Stamp, StoreBusy

Name = enum.Enum("Name", {"RESOURCE": "daily/report"}, type=str)
with MySQLReceiver(sys.argv[1], lock_timeout=2, idle_timeout=1) as store:
    try:
        store.claim(Name.RESOURCE, Stamp(8))
        print("claimed")
    except StoreBusy:
        print("busy")
"""


def test_old_claim_waits_for_a_new_mysql_block_that_ended_its_transaction(old_sources, zkfence_mariadb):
    place, sources = places.MySQL(zkfence_mariadb), old_sources("0.5.1")
    place.make()

    def old_claim():
        command = [sys.executable, "-c", OLD_CLAIM, place.url]
        return subprocess.check_output(command, cwd=sources, env=environment_for(sources), text=True).strip()

    with MySQLReceiver(place.url, idle_timeout=60, lock_timeout=70) as store:
        store.migrate()
        block = store.transaction(Name.RESOURCE, Stamp(7))
        with pytest.raises(OutcomeUnknown), block as connection:  # noqa: PT012  # raised when the block exits
            connection.cursor().execute("/**/ COMMIT AND CHAIN")
            during_block = old_claim()
    assert (during_block, old_claim()) == ("busy", "claimed")
