"""Tests for `zkfence namespace id`."""

from typer.testing import CliRunner

from zkfence import FencedLock
from zkfence.cli._app import app


def namespace_id(ensemble, namespace):
    return CliRunner().invoke(app, ["namespace", "id", "--zk", ensemble.hosts, "--namespace", namespace])


def test_prints_namespace_id_that_stamps_contain(zkfence_ensemble, zkfence_zk, zkfence_namespace):
    with FencedLock(zkfence_zk, "report", namespace=zkfence_namespace) as grant:
        stamp = grant.delegate()

    result = namespace_id(zkfence_ensemble, zkfence_namespace)

    assert result.exit_code == 0
    assert f"{result.stdout.strip()}/report" == stamp.lock


def test_missing_namespace_fails_and_is_not_created(zkfence_ensemble, zkfence_zk, zkfence_namespace):
    result = namespace_id(zkfence_ensemble, f"{zkfence_namespace}/typo")

    assert (result.exit_code, result.stdout) == (1, "")
    assert "does not exist or has no id yet" in result.stderr
    assert zkfence_zk.exists(f"{zkfence_namespace}/typo") is None
