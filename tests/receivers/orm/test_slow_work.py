"""The two forms of slow work in the manual, for a job that loaded its row before it got the lock."""

import pytest

from zkfence_receivers import StaleToken, StoreFailed

from .tools.databases import Grant, Postgres
from .tools.orms import SESSIONS, Django, SyncSession, only

pytestmark = pytest.mark.slow


def write(orm, value):
    orm.run(f"UPDATE things SET value = {value}")


@only(*SESSIONS, Django)
def test_first_block_reads_the_previous_holders_value(db, open_orm, setup):
    is_django = issubclass(setup[1], Django)
    orm = open_orm() if is_django else open_orm(expire_on_commit=False)
    thing = orm.objects.get() if is_django else orm.get()
    if not is_django:
        orm.end("commit")
    db.take_over()

    job = {"r": Grant(9)}
    with orm.job(job):
        if is_django:
            thing.refresh_from_db()
        value = thing.value
    with orm.job(job):
        write(orm, value + 1)
    assert db.things == {1: 223}

    db.take_over(token=10)
    with pytest.raises(StaleToken), orm.job(job):
        write(orm, value + 1)


@only(SyncSession)
def test_first_block_rejects_an_open_snapshot(db, open_orm):
    orm = open_orm(engine_options={"isolation_level": "REPEATABLE READ"})
    db.take_over("UPDATE things SET value = 1", token=7)
    orm.get()
    db.take_over()
    with pytest.raises(StoreFailed if isinstance(db, Postgres) else TypeError), orm.job({"r": Grant(9)}):
        pass


@only(*SESSIONS)
def test_read_after_claim_is_current_in_a_new_session(db, open_orm):
    db.take_over()
    orm = open_orm(engine_options={"isolation_level": "REPEATABLE READ"}, expire_on_commit=False)
    handle = orm.claim(9)
    value = (thing := orm.get()).value
    orm.end("rollback")
    with orm.block(handle):
        thing.value = value + 1
    assert db.things == {1: 223}
