"""The manual's statements that delete outbox entries."""

import contextlib
import re

import pytest

from tests.tools.pages import page_path

from .test_outbox import env

__all__ = ["env"]


@pytest.mark.parametrize("database", ["mysql"], indirect=True)
def test_deletion_of_old_entries_does_not_block_new_ones(env):
    [recipe] = re.findall(r'"([^"`]*DELETE FROM zkfence_outbox[^"]*)"', page_path("outbox.md").read_text())
    env.add(b"old", b"older")
    env.sql("UPDATE {outbox} SET sent = '2001-01-01'")
    with contextlib.closing(env.database.connect()) as cleaner:
        cleaner.autocommit(False)  # stands for the time that the statement takes on a large table
        for statement in recipe.split(";"):
            env.database.run(cleaner, statement)
        env.add(b"new", resource="other")
        cleaner.commit()
    assert env.sql("SELECT body FROM {outbox}") == [(b"new",)]


@pytest.mark.parametrize("database", ["postgres", "mysql"], indirect=True)
def test_clean_up_of_a_test_database_leaves_nothing_to_send(env):
    env.add(b"mail of the previous test")
    [recipe] = re.findall(rf"`([^`]*DELETE FROM {re.escape(env.database.marks)})`", page_path("testing.md").read_text())
    for statement in recipe.split(";"):
        env.sql(statement)
    assert (env.outbox.status().waiting, env.store.mark("order-7")) == (0, None)
