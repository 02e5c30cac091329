"""Tests for `zkfence check` against real servers: findings, advice, and absence of side effects."""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from kazoo.security import ACL, make_acl, make_digest_acl
from typer.testing import CliRunner

import zkfence
from zkfence import FencedLock
from zkfence._acl_text import format_acl, parse_acl
from zkfence.cli._app import app
from zkfence.testing import LocalEnsemble

from ..tools.waiting import eventually

WORKERS = make_digest_acl("worker", "s3cret", all=True)


class Told(NamedTuple):
    status: int
    findings: dict[str, Any]
    text: str

    def says(self, name: str) -> str:
        """Return the status, description and advice of the named finding as one string."""
        return " ".join(self.findings[name][part] for part in ("status", "found", "advice"))


def check(*arguments: str, timeout: float = 60, auth: str | None = None) -> Told:
    result = CliRunner(env={"ZKFENCE_ZK": None, "ZKFENCE_ZK_AUTH": auth}).invoke(
        app, ["check", "--json", f"--timeout={timeout}", *arguments]
    )
    assert isinstance(result.exception, SystemExit | None), result.exception
    told = json.loads(result.stdout)
    assert told["fit"] is (result.exit_code == 0)
    return Told(result.exit_code, {each["name"]: each for each in told["findings"]}, result.stdout + result.stderr)


@pytest.fixture
def guard(zkfence_zk: zkfence.Client, zkfence_namespace: str) -> Callable[..., str]:
    """Return a factory that creates a namespace whose ACL has the workers' entry plus ``others``."""

    def make(*others: ACL) -> str:
        zkfence_zk.add_auth("digest", "worker:s3cret")
        with FencedLock(zkfence_zk, "report-7", namespace=zkfence_namespace, acl=[WORKERS, *others]):
            return zkfence_namespace

    return make


def test_healthy_setup_passes_without_side_effects(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, guard: Callable[..., str], tmp_path: Path
) -> None:
    namespace = guard()
    before = zkfence_zk.get_children("/"), zkfence_zk.get(f"{namespace}/epoch")
    told = check(
        "--zk", zkfence_ensemble.hosts, "--namespace", namespace, str(tmp_path), auth="digest:worker:s3cret"
    )  # fmt: skip
    assert told.status == 0
    assert {each["status"] for each in told.findings.values()} == {"ok"}, told.text
    assert [each["advice"] for each in told.findings.values() if each["advice"]] == []
    assert "standalone" in told.says(zkfence_ensemble.hosts)
    assert "1 epochs used" in told.says("namespace")
    assert "s3cret" not in told.text
    assert (zkfence_zk.get_children("/"), zkfence_zk.get(f"{namespace}/epoch")) == before
    assert zkfence_zk.get_children(namespace) == ["epoch", "locks"]
    assert zkfence_zk.get_children(f"{namespace}/locks") == ["report-7"]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("others", "missing"), [([], "READ"), ([make_acl("world", "anyone", read=True)], "CREATE")])
def test_missing_permission_is_named_without_credentials(
    zkfence_ensemble: LocalEnsemble, guard: Callable[..., str], others: list[ACL], missing: str
) -> None:
    told = check("--zk", zkfence_ensemble.hosts, "--namespace", guard(*others))
    assert told.status == 1
    assert f"no {missing} permission" in told.says("namespace")
    assert "--zk-auth" in told.says("namespace")


def test_world_writable_namespace_warns(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    with FencedLock(zkfence_zk, "report-7", namespace=zkfence_namespace):
        told = check("--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace)
    assert (told.status, told.findings["access"]["status"]) == (0, "warning")
    assert "acl=" in told.says("access")


def test_missing_chroot_fails_but_missing_namespace_passes(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    hosts = zkfence_ensemble.hosts + zkfence_namespace
    told = check("--zk", hosts)
    assert (told.status, "chroot" in told.says("namespace")) == (1, True)
    zkfence_zk.create(zkfence_namespace)
    told = check("--zk", hosts)
    assert (told.status, "will be created" in told.says("namespace")) == (0, True)
    assert zkfence_zk.get_children(zkfence_namespace) == []


def test_clamped_session_timeout_warns(zkfence_ensemble: LocalEnsemble) -> None:
    told = check("--zk", zkfence_ensemble.hosts, "--session-timeout", "100")
    assert told.status == 0
    assert "warning timeout 60 s instead of the requested 100 s" in told.says("session")
    assert "maxSessionTimeout" in told.says("session")


def test_clock_skew_warns(zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() - 7200)
    told = check("--zk", zkfence_ensemble.hosts)
    assert (told.status, "warning the local clock is 7200 s behind" in told.says("clocks")) == (0, True)


def test_unreachable_servers_only_warn_if_others_respond(
    zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    look_up = socket.getaddrinfo

    def without_the_slip(host: str, *others: Any, **named: Any) -> Any:
        if host == "zk1.exmaple":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *others, **named)

    monkeypatch.setattr(socket, "getaddrinfo", without_the_slip)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        down = f"127.0.0.1:{silent.getsockname()[1]}"
        told = check("--zk", f"zk1.exmaple:2181,{down},{zkfence_ensemble.hosts}")
        assert told.status == 0
        assert "warning cannot resolve" in told.says("zk1.exmaple:2181")
        assert "warning refuses connections" in told.says(down)
        assert "1 of 3 servers" in told.says("quorum")
        assert check("--zk", f"zk1.exmaple:2181,{down}").status == 1


def test_server_reachable_on_one_of_its_addresses_is_healthy(
    zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, look_up = zkfence_ensemble.nodes[0].port, socket.getaddrinfo

    def with_both(host: str, *others: Any, **named: Any) -> Any:
        hosts = ("::1", "127.0.0.1") if host == "both.example" else (host,)
        return [address for each in hosts for address in look_up(each, *others, **named)]

    monkeypatch.setattr(socket, "getaddrinfo", with_both)
    with socket.socket(socket.AF_INET6) as silent:
        silent.bind(("::1", port))  # bound but not listening, so connections are refused
        told = check("--zk", f"both.example:{port}")
    assert (told.status, "ok 127.0.0.1, standalone" in told.says(f"both.example:{port}")) == (0, True)
    assert "1 of 1 servers" in told.says("quorum")


def test_lost_quorum_fails() -> None:
    with LocalEnsemble(2) as ensemble:
        hanging = ensemble.leader()
        (left,) = ensemble.followers()
        hanging.pause()
        eventually(lambda: left.role() is None, "it notices that it is alone")
        told = check("--zk", ensemble.hosts, timeout=12)
    assert (told.status, told.findings["quorum"]["status"]) == (1, "wrong")
    assert "does not respond" in told.says(hanging.address)
    assert "no quorum" in told.says(left.address)


@pytest.fixture(scope="module")
def another_ensemble() -> Iterator[LocalEnsemble]:
    with LocalEnsemble(config={"maxClientCnxns": 10}) as ensemble:
        yield ensemble


def test_servers_of_different_ensembles_fail(zkfence_ensemble: LocalEnsemble, another_ensemble: LocalEnsemble) -> None:
    told = check("--zk", f"{zkfence_ensemble.hosts},{another_ensemble.hosts}")
    assert (told.status, "separate ensembles" in told.says("quorum")) == (1, True)


def test_connection_limit_warns_if_server_reports_it(another_ensemble: LocalEnsemble) -> None:
    hosts, (node,) = another_ensemble.hosts, another_ensemble.nodes
    with ExitStack() as clients:
        for _ in range(8):
            clients.enter_context(zkfence.connect(hosts, session_timeout=30))
        told = check("--zk", hosts)
    assert (told.status, "warning this host uses 8 of 10" in told.says("connections")) == (0, True)

    settings = node.folder / "zoo.cfg"
    settings.write_text(settings.read_text().replace("whitelist=*", "whitelist=srvr,envi"))
    node.restart()
    node.wait_until_serving()
    told = check("--zk", hosts)
    assert (told.status, "unknown" in told.says("connections")) == (0, True)


def test_missing_or_hung_store_fails(zkfence_ensemble: LocalEnsemble, tmp_path: Path) -> None:
    told = check("--zk", zkfence_ensemble.hosts, str(tmp_path / "misspelt"))
    assert (told.status, "does not exist" in told.says("store")) == (1, True)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        told = check("--zk", zkfence_ensemble.hosts, f"redis://127.0.0.1:{silent.getsockname()[1]}", timeout=1)
    assert (told.status, "timed out" in told.says("store")) == (1, True)


def test_text_output_has_one_line_per_finding(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    zk = ["--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace]
    told = CliRunner().invoke(app, ["check", *zk, "--session-timeout", "100"])
    lines = told.stdout.splitlines()
    assert [line.split()[1] for line in lines if line.startswith("warning")] == ["session"]
    assert lines[-1] == "Healthy."


def test_invalid_arguments_are_usage_errors(zkfence_ensemble: LocalEnsemble) -> None:
    hosts = zkfence_ensemble.hosts
    for wrong in (["--zk", f"{hosts}0000"], ["--zk", hosts, "--namespace", "zkfence"], ["--zk", hosts, "--timeout=-1"]):
        assert CliRunner().invoke(app, ["check", *wrong]).exit_code == 2


@pytest.mark.parametrize("node", ["epoch", "locks/report-7", "locks/report-7/1"])
@pytest.mark.parametrize("extra", [make_acl("world", "anyone", all=True), make_digest_acl("guest", "pw", read=True)])
def test_node_with_wider_acl_than_namespace_warns(zkfence_ensemble, zkfence_zk, guard, node, extra):
    namespace = guard()
    zkfence_zk.set_acls(f"{namespace}/{node}", [WORKERS, extra])
    told = check("--zk", zkfence_ensemble.hosts, "--namespace", namespace, "--zk-auth", "digest:worker:s3cret")
    assert told.findings["access"]["status"] == "warning"
    assert f"{namespace}/{node} ({extra.id.scheme}:" in told.says("access")
    assert f"setAcl -R {namespace} digest:worker:HASH:cdrwa" in told.says("access")
    assert WORKERS.id.id not in told.text


def test_session_timeout_shorter_than_failover_warns():
    with LocalEnsemble(2, durable=False, tick_time=2, sync_limit=5) as ensemble:
        short, long = (check("--zk", ensemble.hosts, f"--session-timeout={seconds}") for seconds in (10, 30))
    assert short.status == 0
    assert short.findings["failover"]["status"] == "warning"
    assert "at least 30 s" in short.says("failover")
    assert long.findings["failover"]["status"] == "ok"
    assert "tick" not in short.findings


def test_tick_time_too_long_for_lease_warns():
    with LocalEnsemble(durable=False, tick_time=7, config={"minSessionTimeout": 1000}) as ensemble:
        for session_timeout, limit in ((10, 5000), (30, 6000)):
            found = check("--zk", ensemble.hosts, f"--session-timeout={session_timeout}")
            assert found.findings["tick"]["status"] == "warning"
            assert f"tickTime to {limit} or less" in found.says("tick")


@pytest.mark.parametrize("source", ["configured", "inherited"])
@pytest.mark.parametrize(
    ("granted", "missing"), [("drw", "CREATE"), ("crw", "DELETE"), ("cdr", "WRITE"), ("cdw", "READ")]
)
def test_acl_that_makes_new_locks_unusable_fails(
    zkfence_ensemble, zkfence_zk, zkfence_namespace, source, granted, missing
):
    acl = f"world:anyone:{granted}"
    zkfence_zk.create(zkfence_namespace, acl=parse_acl(acl) if source == "inherited" else None)
    flags = ["--acl", acl] if source == "configured" else []
    told = check("--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace, *flags)
    assert told.status == 1
    assert f"no {missing} permission" in told.says("namespace")
    zkfence_zk.delete(zkfence_namespace)  # fails if the check left a node behind


def test_uninheritable_acl_fails_unless_configured(zkfence_ensemble, guard):
    others = [make_digest_acl(user, "pw", create=True, delete=True, read=True, write=True) for user in "ab"]
    flags = "--zk", zkfence_ensemble.hosts, "--namespace", guard(*others), "--zk-auth", "digest:a:pw"
    assert check(*flags).status == 1
    assert check(*flags, "--acl", format_acl(others)).status == 0
