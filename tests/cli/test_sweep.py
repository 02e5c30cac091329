"""Tests for `zkfence receiver sweep`."""

import json
from contextlib import closing

import pytest

from tests.tools.tiers import slow
from zkfence_receivers.conformance import Grant

from ..receivers.large_data.tools.backends import S3, Files, commit, contents
from .tools.receiver_command import run

NAMES = ["plain", ".eu/sales 100%", "a" * 255, "é" * 127]


@pytest.fixture(params=["file", *slow("s3")])
def place(request, tmp_path, monkeypatch):
    if request.param == "file":
        place = Files(tmp_path / "store")
        place.url = str(place.root)
        yield place
        return
    server = request.getfixturevalue("zkfence_s3")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "dummy")
    with closing(server.client()) as client:
        place = S3(client, server.bucket)
        place.url = f"s3://{server.bucket}/{place.prefix}?endpoint_url={server.url}&region=us-east-1"
        yield place


def test_removes_expired_versions_of_every_resource(place):
    with place.open() as store:
        for token in (1, 2):
            for name in NAMES:
                commit(place, store.claim_dataset(name, Grant(token)), {"a": b"%d" % token})
            store.claim("single", Grant(token)).write(b"%d" % token)
            store.snapshot("single")
        for retention, removed in ("1h", 0), ("0", 5):
            result = run("sweep", place.url, "--retention", retention, "--json")
            report = json.loads(result.stdout)
            assert (result.status, report["resources"], report["removed"]) == (0, 5, removed)
        assert place.versions() == 5
        assert all(contents(store.snapshot(name)) == {"a": b"2"} for name in NAMES)


def test_reports_damaged_resource_and_continues(tmp_path):
    place = Files(tmp_path)
    with place.open() as store:
        for token in (1, 2):
            for name in "abc":
                commit(place, store.claim_dataset(name, Grant(token)), {"a": b"rows"})
    (tmp_path / ".zkfence" / "b.mark").write_text("damaged")
    result = run("sweep", f"file://{tmp_path}?retention=0", "--json")
    report = json.loads(result.stdout)
    assert (result.status, report["removed"], list(report["failed"]), place.versions()) == (1, 2, ["b"], 4)


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        (["{}"], 2, "writers' retention"),
        (["file://{}?retention=6h", "--retention", "0"], 2, "differs"),
        (["{}/missing", "--retention", "0"], 1, "does not exist"),
        (["sqlite:///{}/marks.db", "--retention", "0"], 1, "nothing to sweep"),
    ],
)
def test_bad_arguments_change_nothing(tmp_path, arguments, status, message):
    result = run("sweep", *(each.format(tmp_path) for each in arguments))
    assert (result.status, list(tmp_path.iterdir())) == (status, [])
    assert message in result.stderr
