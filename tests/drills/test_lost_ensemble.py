"""Drill of docs/runbooks/repair.md, "ZooKeeper was rebuilt", with workers that return before the operator does."""

import os
import re
import shlex
import shutil

import pytest

import zkfence
from zkfence_receivers import MySQLReceiver, PostgresReceiver, SqliteReceiver, Stamp, Token, WrongNamespace
from zkfence_receivers.words import MAX_TOKEN

from .tools.ledgers import ACCOUNTS
from .tools.procedures import Operator, code_blocks, run

BUSY, DORMANT = ACCOUNTS[:-8], ACCOUNTS[-8:]
PAUSED = DORMANT[4]


def overestimated_token(dsn: str) -> str:
    query, *_ = code_blocks("repair.md", "Before you repair")
    return Operator({"host=db.example dbname=shop": dsn}).run(query).removeprefix("--above ")


@pytest.mark.parametrize("kind", ["psql", "mysql", "sqlite3"])
def test_query_prints_argument_above_marks_and_open_floors(request, tmp_path, kind):
    (query,) = (each for each in code_blocks("repair.md", "Before you repair") if each.startswith(kind))
    if kind == "psql":
        address = {"host=db.example dbname=shop": (url := request.getfixturevalue("postgres"))}
        (store := PostgresReceiver(url)).migrate()
    elif kind == "mysql":
        server, database = request.getfixturevalue("zkfence_mariadb"), f"repair_{os.urandom(6).hex()}"
        with server.connect() as connection, connection.cursor() as cursor:
            cursor.execute(f"CREATE DATABASE {database}")
        login = f"--no-defaults -h {server.host} -P {server.port} -u root -p{server.password}"
        address = {"-h db.example shop": f"{login} {database}"}
        (store := MySQLReceiver(server.url_at(server.port, database))).migrate(routines=True)
    else:
        address, store = {"/srv": str(tmp_path)}, SqliteReceiver(tmp_path / "shop.db")
    printed = Operator(address).run

    with store:
        for resource, token in (("low", Token.of(2, 5)), ("high", Token.of(17, 41))):
            store.claim(resource, Stamp(token, f"id/{resource}"))
        assert printed(re.sub(r" +UNION.*\n", "", query)) == "--above 1000017.0"
        store._raise_floor("id/order-", Token.of(30, 0), all_upgraded=True)
        store._raise_floor("closed/order-", MAX_TOKEN, all_upgraded=True)
        assert printed(query) == "--above 1000030.0"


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
    run(bank, adopt, id=advised[advised.index("--id") + 1], above=overestimated_token(bank.ledger.url))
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
