"""A block on an ORM's PostgreSQL connection that cannot start changes nothing, and the next block works."""

import pytest

from zkfence_receivers import ReceiverError, StoreBusy

from ..postgres.tools.bench import long_timeouts
from .tools.databases import Grant, Postgres
from .tools.orms import Core, Django, DjangoPsycopg2, Psycopg2, SyncSession, in_tiers, name_of


def on(*orms):
    setups = in_tiers([(Postgres, each) for each in orms])
    return pytest.mark.parametrize("setup", setups, ids=name_of, indirect=True)


@on(SyncSession, Django, Psycopg2, DjangoPsycopg2)
def test_block_gives_up_while_maintenance_locks_the_marks(db, orm):
    db.store = db.open(lock_timeout=0.1, idle_timeout=0.05)
    before = orm.run("SHOW lock_timeout")
    orm.end("rollback")
    with db.server.connect() as admin:
        admin.execute(db.qualify("LOCK {}.marks"))
        with pytest.raises(StoreBusy), orm.job({"r": Grant(9)}):
            pytest.fail("the block ran")
    with long_timeouts(db.store), orm.job({"r": Grant(1)}):
        orm.add(2)
    assert (db.things, orm.run("SHOW lock_timeout")) == ({1: 0, 2: 2}, before)


@on(Core, SyncSession, Django)
def test_block_inside_a_pipeline_is_refused(db, orm):
    orm.run("SELECT 1")
    if isinstance(orm, Django):
        connection = orm.session.connection
    else:
        connection = (orm.session if type(orm) is Core else orm.session.connection()).connection.driver_connection
    with connection.pipeline(), pytest.raises(ReceiverError, match="pipeline mode"), orm.job({"r": Grant(9)}):
        pytest.fail("the block ran")
    assert not connection.closed
    with orm.job({"r": Grant(1)}):
        orm.add(2)
    assert db.things == {1: 0, 2: 2}
