"""``store.transaction()``: a claim and the user's SQL in one commit, for one or several resources."""

import pytest

from zkfence_receivers import SqliteReceiver, StaleToken, Stamp


@pytest.fixture
def store(tmp_path):
    with SqliteReceiver(tmp_path / "bank.db") as store:
        with store.transaction("b", Stamp(8, op=1)) as connection:
            connection.execute("CREATE TABLE transfers (amount)")
        yield store


def transfer(store, grants, amount):
    with store.transaction(grants) as connection:
        connection.execute("INSERT INTO transfers VALUES (?)", [int(amount)])


def state(store):
    with store.transaction("audit", Stamp(1)) as connection:
        amounts = [amount for (amount,) in connection.execute("SELECT amount FROM transfers")]
    return amounts, [mark and mark.token for mark in map(store.mark, "ab")]


def test_job_commits_marks_and_rows_together(store):
    transfer(store, {"b": Stamp(9, op=1), "a": Stamp(3, op=1)}, 30)
    assert state(store) == ([30], [3, 9])


def test_one_stale_grant_rejects_whole_job(store):
    with pytest.raises(StaleToken, match="'b'"):
        transfer(store, {"a": Stamp(7, op=1), "b": Stamp(7, op=1)}, 30)
    assert state(store) == ([], [None, 8])


def test_rollback_leaves_no_claim(store):
    with pytest.raises(ValueError, match="thirty"):
        transfer(store, {"a": Stamp(9, op=1), "b": Stamp(9, op=1)}, "thirty")
    assert state(store) == ([], [None, 8])
