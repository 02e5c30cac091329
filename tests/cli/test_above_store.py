"""Tests for ``--above-store`` of `zkfence epoch raise` and `zkfence namespace adopt`."""

import json
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

import zkfence
from zkfence.cli._app import app
from zkfence_receivers import FileReceiver, SqliteReceiver, Stamp, Token
from zkfence_receivers.words import MAX_TOKEN

from ..tools.fresh_servers import zookeeper as zookeeper


@pytest.fixture
def site(zookeeper, tmp_path):
    """Two stores whose marks are ahead of ZooKeeper."""

    def next_stamp():
        with zkfence.FencedLock(zk, "job") as grant:
            return grant.delegate()

    def claim(store, resource, token, namespace_id=None):
        store.claim(resource, Stamp(token, f"{namespace_id or own_id}/{resource}"))

    def run(*arguments, stores=(tmp_path / "files", tmp_path / "marks.db"), answer="y\n"):
        options = [word for store in stores for word in ("--above-store", str(store))]
        result = CliRunner().invoke(app, [*arguments, *options, "--zk", zookeeper], input=answer)
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
        return result

    with (
        zkfence.connect(zookeeper) as zk,
        FileReceiver(tmp_path / "files") as files,
        SqliteReceiver(tmp_path / "marks.db") as sql,
    ):
        own_id = next_stamp().lock.partition("/")[0]
        claim(files, "low", Token.of(2, 5))
        claim(files, "second", Token.of(16, 3))
        claim(sql, "first", Token.of(17, 41))
        yield SimpleNamespace(zk=zk, id=own_id, files=files, sql=sql, claim=claim, run=run, next_stamp=next_stamp)


def test_confirmation_names_highest_runner_up_and_cutoff(site):
    site.claim(site.files, "foreign", Token.of(900, 0), site.id + "0")
    declined = site.run("epoch", "raise", answer="n\n")
    assert "highest    token 17.41 of resource 'first'" in declined.stdout
    assert "runner-up  token 16.3 of resource 'second'" in declined.stdout
    assert "--above 1000017.0" in declined.stdout
    assert site.next_stamp().token.epoch == 1

    assert site.run("epoch", "raise").exit_code == 0
    assert site.next_stamp().token.epoch == 1_000_018


def test_open_floors_of_the_namespace_count(site):
    site.sql._raise_floor(f"{site.id}/order-", Token.of(30, 0), all_upgraded=True)
    site.sql._raise_floor(f"{site.id}/closed-", Token(MAX_TOKEN), all_upgraded=True)
    site.sql._raise_floor("other/order-", Token.of(900, 0), all_upgraded=True)
    plan = json.loads(site.run("epoch", "raise", "--dry-run", "--json").stdout)
    assert plan["above"] == str(Token.of(1_000_030, 0))
    assert [(each["kind"], each["name"]) for each in plan["highest"]] == [("floor", "order-"), ("mark", "first")]


@pytest.mark.parametrize(("above", "epoch"), [("5.0", 1_000_018), ("3000000.0", 3_000_001)])
def test_higher_of_both_options_applies(site, above, epoch):
    assert site.run("epoch", "raise", "--above", above).exit_code == 0
    assert site.next_stamp().token.epoch == epoch


def test_adoption_takes_tokens_of_the_adopted_id(site):
    site.claim(site.files, "old", Token.of(9, 0), "lost")
    result = site.run("namespace", "adopt", "--id", "lost")
    assert "WARNING: this store has no token" in result.stdout
    assert (site.next_stamp().lock, site.next_stamp().token.epoch) == ("lost/job", 1_000_010)


def test_unfinished_repair_prints_the_cutoff_for_its_rerun(site):
    with zkfence.FencedLock(site.zk, "held"):
        unfinished = site.run("epoch", "raise", "--wait", "0")
    assert unfinished.exit_code == 3
    assert "run this again with --above 1000017.0" in unfinished.stdout
    before = site.next_stamp().token.epoch
    assert site.run("epoch", "raise", "--above", "1000017.0", stores=()).exit_code == 0
    assert site.next_stamp().token.epoch == before


def test_nothing_changes_unless_every_store_is_read_and_a_token_matches(site, tmp_path):
    def assert_fails(message, *arguments, status=1, **options):
        result = site.run(*(arguments or ("epoch", "raise")), **options)
        assert (result.exit_code, site.next_stamp().token.epoch) == (status, 1)
        assert message in result.output

    assert_fails("--above-store", status=2, stores=())
    assert_fails("does not exist", stores=(tmp_path / "files", tmp_path / "misspelt"))
    assert_fails("cannot list", stores=(tmp_path / "files", "http://127.0.0.1:1"))
    assert_fails("No store has a mark or floor", "namespace", "adopt", "--id", "mistyped")
    assert_fails("no namespace /other", "epoch", "raise", "--namespace", "/other")
    site.claim(site.sql, "forged", Token(MAX_TOKEN))
    assert_fails("of resource 'forged'")
    (tmp_path / "files" / ".zkfence" / "low.mark").write_text("damaged")
    assert_fails("MarkCorrupt", stores=(tmp_path / "files",))
