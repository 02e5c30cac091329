"""No update is lost if the hooks that track loaded objects have failed or are off.

These tests patch this process. ``test_shared_process.py`` produces the same states in a new one, which is slower.
"""

# ruff: noqa: PT012  # the exception is raised when the block exits

import pytest
import sqlalchemy.orm

from zkfence_receivers import ReceiverError
from zkfence_receivers._sql._orm import _sqlalchemy
from zkfence_receivers._sql._orm._hooks import SQLALCHEMY

from .tools.databases import Grant
from .tools.orms import SyncSession, only


@only(SyncSession)
def test_no_block_commits_or_starts_after_a_hook_has_failed(db, orm, monkeypatch):
    with pytest.raises(ReceiverError, match="cannot detect lost updates"), orm.job({"r": Grant(7)}):
        orm.add(2)
        monkeypatch.setattr(SQLALCHEMY, "failure", AttributeError("_new_runid"))
    with pytest.raises(ReceiverError, match="cannot detect lost updates"), orm.job({"r": Grant(8)}):
        pytest.fail("the block must not run")
    assert db.things == {1: 0}


@only(SyncSession)
def test_hook_that_fails_outside_a_block_rejects_later_blocks(db, orm, monkeypatch):
    orm.claim()  # installs the hooks
    monkeypatch.setattr(SQLALCHEMY, "failure", None)  # a failure is permanent, so restore this after the test
    with monkeypatch.context() as patch:
        patch.setattr(sqlalchemy.orm.QueryContext, "runid", property(lambda _: "renamed", lambda *_: None))
        orm.get()
        orm.add(2)
        orm.end("commit")
    with pytest.raises(ReceiverError, match="cannot detect lost updates"), orm.job({"r": Grant(8)}):
        pytest.fail("the block must not run")
    assert db.things == {1: 0, 2: 2}


@only(SyncSession)
def test_object_from_before_the_block_is_reloaded_with_hooks_off(db, open_orm, monkeypatch):
    monkeypatch.setattr(_sqlalchemy, "enabled", lambda: False)
    orm = open_orm(expire_on_commit=False)
    thing = orm.get()
    orm.session.commit()  # MariaDB rejects a block in a transaction that has already read
    db.take_over(token=5)
    with orm.job({"r": Grant(7)}):
        thing.value += 1
    assert db.things == {1: 223}
