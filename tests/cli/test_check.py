"""`zkfence check` on real servers: what it finds, what it says to do, and that it changes nothing."""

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
from zkfence._config._acl_text import format_acl, parse_acl
from zkfence.cli._app import app
from zkfence.testing import LocalEnsemble

from ..tools.waiting import eventually

WORKERS = make_digest_acl("worker", "s3cret", all=True)


class Told(NamedTuple):
    status: int
    findings: dict[str, Any]
    text: str

    def says(self, name: str) -> str:
        """Status, finding and advice."""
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
    """Makes a namespace that only workers may change, and for which ``others`` have an ACL of their own."""

    def make(*others: ACL) -> str:
        zkfence_zk.add_auth("digest", "worker:s3cret")
        with FencedLock(zkfence_zk, "report-7", namespace=zkfence_namespace, acl=[WORKERS, *others]):
            return zkfence_namespace

    return make


def test_where_all_is_well_nothing_is_to_be_done_and_nothing_stays(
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
def test_without_credentials_it_says_which_permission_is_missing(
    zkfence_ensemble: LocalEnsemble, guard: Callable[..., str], others: list[ACL], missing: str
) -> None:
    told = check("--zk", zkfence_ensemble.hosts, "--namespace", guard(*others))
    assert told.status == 1
    assert f"no {missing} permission" in told.says("namespace")
    assert "--zk-auth" in told.says("namespace")


def test_what_everybody_may_change_is_a_warning(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    with FencedLock(zkfence_zk, "report-7", namespace=zkfence_namespace):
        told = check("--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace)
    assert (told.status, told.findings["access"]["status"]) == (0, "warning")
    assert "acl=" in told.says("access")


def test_a_chroot_that_is_missing_is_wrong_and_a_namespace_that_is_missing_is_not(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    hosts = zkfence_ensemble.hosts + zkfence_namespace
    told = check("--zk", hosts)
    assert (told.status, "chroot" in told.says("namespace")) == (1, True)
    zkfence_zk.create(zkfence_namespace)
    told = check("--zk", hosts)
    assert (told.status, "will be created" in told.says("namespace")) == (0, True)
    assert zkfence_zk.get_children(zkfence_namespace) == []


def test_a_session_timeout_that_is_not_granted_is_a_warning(zkfence_ensemble: LocalEnsemble) -> None:
    told = check("--zk", zkfence_ensemble.hosts, "--session-timeout", "100")
    assert told.status == 0
    assert "warning timeout 60 s instead of the requested 100 s" in told.says("session")
    assert "maxSessionTimeout" in told.says("session")


def test_a_clock_that_is_wrong_is_a_warning(zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() - 7200)
    told = check("--zk", zkfence_ensemble.hosts)
    assert (told.status, "warning the local clock is 7200 s behind" in told.says("clocks")) == (0, True)


def test_servers_that_are_down_or_misspelt_are_told_while_the_others_are_enough(
    zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    look_up = socket.getaddrinfo

    def without_the_slip(host: str, *others: Any, **named: Any) -> Any:
        if host == "zk1.exmaple":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *others, **named)

    monkeypatch.setattr(socket, "getaddrinfo", without_the_slip)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # and does not listen
        down = f"127.0.0.1:{silent.getsockname()[1]}"
        told = check("--zk", f"zk1.exmaple:2181,{down},{zkfence_ensemble.hosts}")
        assert told.status == 0
        assert "warning cannot resolve" in told.says("zk1.exmaple:2181")
        assert "warning refuses connections" in told.says(down)
        assert "1 of 3 servers" in told.says("quorum")
        assert check("--zk", f"zk1.exmaple:2181,{down}").status == 1


def test_a_server_that_listens_at_one_address_of_its_name_is_well(
    zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, look_up = zkfence_ensemble.nodes[0].port, socket.getaddrinfo

    def with_both(host: str, *others: Any, **named: Any) -> Any:
        hosts = ("::1", "127.0.0.1") if host == "both.example" else (host,)
        return [address for each in hosts for address in look_up(each, *others, **named)]

    monkeypatch.setattr(socket, "getaddrinfo", with_both)
    with socket.socket(socket.AF_INET6) as silent:
        silent.bind(("::1", port))  # and does not listen
        told = check("--zk", f"both.example:{port}")
    assert (told.status, "ok 127.0.0.1, standalone" in told.says(f"both.example:{port}")) == (0, True)
    assert "1 of 1 servers" in told.says("quorum")


def test_without_a_quorum_there_are_no_locks() -> None:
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


def test_servers_that_do_not_belong_together_are_wrong(
    zkfence_ensemble: LocalEnsemble, another_ensemble: LocalEnsemble
) -> None:
    told = check("--zk", f"{zkfence_ensemble.hosts},{another_ensemble.hosts}")
    assert (told.status, "separate ensembles" in told.says("quorum")) == (1, True)


def test_connections_that_run_out_are_told_where_the_server_tells_them(another_ensemble: LocalEnsemble) -> None:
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


def test_a_store_is_judged_and_one_that_hangs_does_not_keep_anybody_waiting(
    zkfence_ensemble: LocalEnsemble, tmp_path: Path
) -> None:
    told = check("--zk", zkfence_ensemble.hosts, str(tmp_path / "misspelt"))
    assert (told.status, "does not exist" in told.says("store")) == (1, True)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        told = check("--zk", zkfence_ensemble.hosts, f"redis://127.0.0.1:{silent.getsockname()[1]}", timeout=1)
    assert (told.status, "timed out" in told.says("store")) == (1, True)


def test_for_people_each_finding_is_a_line(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    zk = ["--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace]
    told = CliRunner().invoke(app, ["check", *zk, "--session-timeout", "100"])
    lines = told.stdout.splitlines()
    assert [line.split()[1] for line in lines if line.startswith("warning")] == ["session"]
    assert lines[-1] == "Healthy."


def test_what_cannot_be_meant_is_a_wrong_argument(zkfence_ensemble: LocalEnsemble) -> None:
    hosts = zkfence_ensemble.hosts
    for wrong in (["--zk", f"{hosts}0000"], ["--zk", hosts, "--namespace", "zkfence"], ["--zk", hosts, "--timeout=-1"]):
        assert CliRunner().invoke(app, ["check", *wrong]).exit_code == 2


@pytest.mark.parametrize("node", ["epoch", "locks/report-7", "locks/report-7/1"])
@pytest.mark.parametrize("extra", [make_acl("world", "anyone", all=True), make_digest_acl("guest", "pw", read=True)])
def test_a_node_more_open_than_its_namespace_is_reported(zkfence_ensemble, zkfence_zk, guard, node, extra):
    namespace = guard()
    zkfence_zk.set_acls(f"{namespace}/{node}", [WORKERS, extra])
    told = check("--zk", zkfence_ensemble.hosts, "--namespace", namespace, "--zk-auth", "digest:worker:s3cret")
    assert told.findings["access"]["status"] == "warning"
    assert f"{namespace}/{node} ({extra.id.scheme}:" in told.says("access")
    assert f"setAcl -R {namespace} digest:worker:HASH:cdrwa" in told.says("access")
    assert WORKERS.id.id not in told.text


def test_a_session_that_cannot_outlast_a_hung_leader_is_a_warning():
    with LocalEnsemble(2, durable=False, tick_time=2, sync_limit=5) as ensemble:
        short, long = (check("--zk", ensemble.hosts, f"--session-timeout={seconds}") for seconds in (10, 30))
    assert short.status == 0
    assert short.findings["failover"]["status"] == "warning"
    assert "at least 30 s" in short.says("failover")
    assert long.findings["failover"]["status"] == "ok"
    assert "tick" not in short.findings


def test_a_tick_that_breaks_the_lease_is_a_warning():
    with LocalEnsemble(durable=False, tick_time=7, config={"minSessionTimeout": 1000}) as ensemble:
        for session_timeout, limit in ((10, 5000), (30, 6000)):
            found = check("--zk", ensemble.hosts, f"--session-timeout={session_timeout}")
            assert found.findings["tick"]["status"] == "warning"
            assert f"tickTime to {limit} or less" in found.says("tick")


@pytest.mark.parametrize("source", ["configured", "inherited"])
@pytest.mark.parametrize(
    ("granted", "missing"), [("drw", "CREATE"), ("crw", "DELETE"), ("cdr", "WRITE"), ("cdw", "READ")]
)
def test_an_acl_that_makes_new_locks_unusable_fails(
    zkfence_ensemble, zkfence_zk, zkfence_namespace, source, granted, missing
):
    acl = f"world:anyone:{granted}"
    zkfence_zk.create(zkfence_namespace, acl=parse_acl(acl) if source == "inherited" else None)
    flags = ["--acl", acl] if source == "configured" else []
    told = check("--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace, *flags)
    assert told.status == 1
    assert f"no {missing} permission" in told.says("namespace")
    zkfence_zk.delete(zkfence_namespace)  # fails if the check left a node behind


def test_an_acl_that_cannot_be_inherited_fails_until_it_is_configured(zkfence_ensemble, guard):
    others = [make_digest_acl(user, "pw", create=True, delete=True, read=True, write=True) for user in "ab"]
    flags = "--zk", zkfence_ensemble.hosts, "--namespace", guard(*others), "--zk-auth", "digest:a:pw"
    assert check(*flags).status == 1
    assert check(*flags, "--acl", format_acl(others)).status == 0
