"""Tests for `zkfence check` against real servers: findings, advice, and absence of side effects."""

import json
import re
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
from zkfence.cli._check._probe import Probe
from zkfence.testing import LocalEnsemble, LocalRedis

from ..receivers.redis.tools.documented import make_worker
from ..tools.waiting import eventually

WORKERS = make_digest_acl("worker", "s3cret", all=True)


class CheckResult(NamedTuple):
    status: int
    findings: dict[str, Any]
    text: str

    def describe(self, name: str) -> str:
        """Return the status, description and advice of the named finding as one string."""
        return " ".join(self.findings[name][part] for part in ("status", "found", "advice"))


def check(*arguments: str, timeout: float = 60, auth: str | None = None) -> CheckResult:
    result = CliRunner(env={"ZKFENCE_ZK": None, "ZKFENCE_ZK_AUTH": auth}).invoke(
        app, ["check", "--json", f"--timeout={timeout}", *arguments]
    )
    assert isinstance(result.exception, SystemExit | None), result.exception
    report = json.loads(result.stdout)
    assert report["fit"] is (result.exit_code == 0)
    return CheckResult(
        result.exit_code, {each["name"]: each for each in report["findings"]}, result.stdout + result.stderr
    )


@pytest.fixture
def make_namespace(zkfence_zk: zkfence.Client, zkfence_namespace: str) -> Callable[..., str]:
    """Return a factory that creates a namespace whose ACL has the workers' entry plus ``others``."""

    def make(*others: ACL) -> str:
        zkfence_zk.add_auth("digest", "worker:s3cret")
        with FencedLock(zkfence_zk, "report-7", namespace=zkfence_namespace, acl=[WORKERS, *others]):
            return zkfence_namespace

    return make


def test_healthy_setup_passes_without_side_effects(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, make_namespace: Callable[..., str], tmp_path: Path
) -> None:
    namespace = make_namespace()
    before = zkfence_zk.get_children("/"), zkfence_zk.get(f"{namespace}/epoch")
    report = check(
        "--zk", zkfence_ensemble.hosts, "--namespace", namespace, str(tmp_path), auth="digest:worker:s3cret"
    )  # fmt: skip
    assert report.status == 0
    assert {each["status"] for each in report.findings.values()} == {"ok"}, report.text
    assert [each["advice"] for each in report.findings.values() if each["advice"]] == []
    assert "standalone" in report.describe(zkfence_ensemble.hosts)
    assert "1 epochs used" in report.describe("namespace")
    assert "s3cret" not in report.text
    assert (zkfence_zk.get_children("/"), zkfence_zk.get(f"{namespace}/epoch")) == before
    assert zkfence_zk.get_children(namespace) == ["epoch", "locks"]
    assert zkfence_zk.get_children(f"{namespace}/locks") == ["report-7"]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("others", "missing"), [([], "READ"), ([make_acl("world", "anyone", read=True)], "ADMIN")])
def test_check_without_credentials_reports_missing_permission(
    zkfence_ensemble: LocalEnsemble, make_namespace: Callable[..., str], others: list[ACL], missing: str
) -> None:
    report = check("--zk", zkfence_ensemble.hosts, "--namespace", make_namespace(*others))
    assert report.status == 1
    assert f"{missing} permission" in report.describe("namespace")
    assert "--zk-auth" in report.describe("namespace")


def test_world_writable_namespace_warns(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    with FencedLock(zkfence_zk, "report-7", namespace=zkfence_namespace):
        report = check("--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace)
    assert (report.status, report.findings["access"]["status"]) == (0, "warning")
    assert "acl=" in report.describe("access")


def test_check_fails_for_missing_chroot_but_not_missing_namespace(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    hosts = zkfence_ensemble.hosts + zkfence_namespace
    report = check("--zk", hosts)
    assert (report.status, "chroot" in report.describe("namespace")) == (1, True)
    zkfence_zk.create(zkfence_namespace)
    report = check("--zk", hosts)
    assert (report.status, "will be created" in report.describe("namespace")) == (0, True)
    report = check("--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace)
    assert (report.status, "exists, and will be initialized" in report.describe("namespace")) == (0, True)
    assert zkfence_zk.get_children(zkfence_namespace) == []


def test_clamped_session_timeout_warns(zkfence_ensemble: LocalEnsemble) -> None:
    report = check("--zk", zkfence_ensemble.hosts, "--session-timeout", "100")
    assert report.status == 0
    assert "warning timeout 60 s instead of the requested 100 s" in report.describe("session")
    assert "maxSessionTimeout" in report.describe("session")


def test_clock_skew_warns(zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() - 7200)
    report = check("--zk", zkfence_ensemble.hosts)
    (skew,) = re.findall(r"warning the local clock is (\d+) s behind", report.describe("clocks"))
    assert report.status == 0
    assert int(skew) == pytest.approx(7200, abs=30)  # the estimate is off by up to half of the round trip


def test_unreachable_server_is_only_warning_if_others_respond(
    zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_getaddrinfo = socket.getaddrinfo

    def fail_for_typo(host: str, *others: Any, **named: Any) -> Any:
        if host == "zk1.exmaple":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return real_getaddrinfo(host, *others, **named)

    monkeypatch.setattr(socket, "getaddrinfo", fail_for_typo)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        down = f"127.0.0.1:{silent.getsockname()[1]}"
        report = check("--zk", f"zk1.exmaple:2181,{down},{zkfence_ensemble.hosts}")
        assert report.status == 0
        assert "warning cannot resolve" in report.describe("zk1.exmaple:2181")
        assert "warning refuses connections" in report.describe(down)
        assert "1 of 3 servers" in report.describe("quorum")
        assert check("--zk", f"zk1.exmaple:2181,{down}").status == 1


def test_server_reachable_on_one_of_its_addresses_is_healthy(
    zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, real_getaddrinfo = zkfence_ensemble.nodes[0].port, socket.getaddrinfo

    def resolve_dual_stack(host: str, *others: Any, **named: Any) -> Any:
        hosts = ("::1", "127.0.0.1") if host == "both.example" else (host,)
        return [address for each in hosts for address in real_getaddrinfo(each, *others, **named)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve_dual_stack)
    with socket.socket(socket.AF_INET6) as silent:
        silent.bind(("::1", port))  # bound but not listening, so connections are refused
        report = check("--zk", f"both.example:{port}")
    assert (report.status, "ok 127.0.0.1, standalone" in report.describe(f"both.example:{port}")) == (0, True)
    assert "1 of 1 servers" in report.describe("quorum")


@pytest.mark.slow
def test_check_fails_without_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zkfence.testing._node._PROBE_TIMEOUT", 5.0)  # a slow server must not appear to have no role
    with LocalEnsemble(2) as ensemble:
        hanging = ensemble.leader()
        (left,) = ensemble.followers()
        hanging.pause()
        eventually(lambda: left.role() is None, "the follower loses the quorum")
        report = check("--zk", ensemble.hosts, timeout=12)
    assert (report.status, report.findings["quorum"]["status"]) == (1, "wrong")
    assert "does not respond" in report.describe(hanging.address)
    assert "no quorum" in report.describe(left.address)


@pytest.fixture(scope="module")
def another_ensemble() -> Iterator[LocalEnsemble]:
    with LocalEnsemble(config={"maxClientCnxns": 10}) as ensemble:
        yield ensemble


@pytest.mark.slow
def test_check_fails_if_servers_belong_to_different_ensembles(
    zkfence_ensemble: LocalEnsemble, another_ensemble: LocalEnsemble
) -> None:
    report = check("--zk", f"{zkfence_ensemble.hosts},{another_ensemble.hosts}")
    assert (report.status, "separate ensembles" in report.describe("quorum")) == (1, True)


@pytest.mark.slow
def test_check_warns_near_server_connection_limit(another_ensemble: LocalEnsemble) -> None:
    hosts, (node,) = another_ensemble.hosts, another_ensemble.nodes
    with ExitStack() as clients:
        for _ in range(8):
            clients.enter_context(zkfence.connect(hosts, session_timeout=30))

        def warns() -> bool:
            report = check("--zk", hosts)
            assert report.status == 0
            return "warning this host uses 8 of 10" in report.describe("connections")

        eventually(warns, "the server lists only the open connections")  # it removes closed ones asynchronously

    settings = node.folder / "zoo.cfg"
    settings.write_text(settings.read_text().replace("whitelist=*", "whitelist=srvr,envi"))
    node.restart()
    node.wait_until_serving()
    report = check("--zk", hosts)
    assert (report.status, "unknown" in report.describe("connections")) == (0, True)


def test_check_fails_for_missing_or_hung_store(zkfence_ensemble: LocalEnsemble, tmp_path: Path) -> None:
    report = check("--zk", zkfence_ensemble.hosts, str(tmp_path / "misspelt"))
    assert (report.status, "does not exist" in report.describe("store")) == (1, True)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        report = check("--zk", zkfence_ensemble.hosts, f"redis://127.0.0.1:{silent.getsockname()[1]}", timeout=1)
    assert (report.status, "timed out" in report.describe("store")) == (1, True)


def test_redis_that_loads_a_truncated_log_is_unhealthy(zkfence_ensemble):
    with LocalRedis() as server, server.client() as admin:
        make_worker(admin)
        url = f"redis://worker:secret@{server.host}:{server.port}"
        assert check("--zk", zkfence_ensemble.hosts, url).findings["store"]["status"] == "ok"
        admin.config_set("aof-load-truncated", "yes")
        report = check("--zk", zkfence_ensemble.hosts, url)
        assert report.status == 1
        assert "zkfence docs redis-aof-load-truncated" in report.describe("store")


def test_text_output_has_one_line_per_finding(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    zk = ["--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace]
    report = CliRunner().invoke(app, ["check", *zk, "--session-timeout", "100"])
    lines = report.stdout.splitlines()
    assert [line.split()[1] for line in lines if line.startswith("warning")] == ["session"]
    assert lines[-1] == "Healthy, but see the warnings."


def test_invalid_arguments_are_usage_errors(zkfence_ensemble: LocalEnsemble) -> None:
    hosts = zkfence_ensemble.hosts
    for wrong in (["--zk", f"{hosts}0000"], ["--zk", hosts, "--namespace", "zkfence"], ["--zk", hosts, "--timeout=-1"]):
        assert CliRunner().invoke(app, ["check", *wrong]).exit_code == 2


@pytest.mark.parametrize("node", ["epoch", "locks/report-7", "locks/report-7/1"])
@pytest.mark.parametrize("extra", [make_acl("world", "anyone", all=True), make_digest_acl("guest", "pw", read=True)])
def test_check_warns_if_node_acl_is_wider_than_namespace_acl(zkfence_ensemble, zkfence_zk, make_namespace, node, extra):
    namespace = make_namespace()
    zkfence_zk.set_acls(f"{namespace}/{node}", [WORKERS, extra])
    report = check("--zk", zkfence_ensemble.hosts, "--namespace", namespace, "--zk-auth", "digest:worker:s3cret")
    assert report.findings["access"]["status"] == "warning"
    assert f"{namespace}/{node} ({extra.id.scheme}:" in report.describe("access")
    assert f"setAcl -R {namespace} ACL` in zkCli.sh, where ACL is digest:worker:HASH:cdrwa" in report.describe("access")
    precautions = report.describe("access").partition("setAcl")[0]
    assert "credentials first" in precautions
    assert "comma or space" in precautions, "zkCli.sh drops such an x509 entry, which locks the workers out"
    assert WORKERS.id.id not in report.text


@pytest.mark.slow
def test_check_warns_if_session_timeout_is_shorter_than_failover():
    with LocalEnsemble(2, durable=False, tick_time=2, sync_limit=5) as ensemble:
        short, long = (check("--zk", ensemble.hosts, f"--session-timeout={seconds}") for seconds in (10, 30))
    assert short.status == 0
    assert short.findings["failover"]["status"] == "warning"
    assert "at least 30 s" in short.describe("failover")
    assert long.findings["failover"]["status"] == "ok"
    assert "tick" not in short.findings


@pytest.mark.slow
def test_check_warns_if_tick_time_is_too_long_for_lease():
    with LocalEnsemble(durable=False, tick_time=7, config={"minSessionTimeout": 1000}) as ensemble:
        for session_timeout, limit in ((10, 5000), (30, 6000)):
            found = check("--zk", ensemble.hosts, f"--session-timeout={session_timeout}")
            assert found.findings["tick"]["status"] == "warning"
            assert f"tickTime to {limit} or less" in found.describe("tick")


@pytest.mark.parametrize("source", ["configured", "inherited"])
@pytest.mark.parametrize(
    ("granted", "missing"), [("drw", "CREATE"), ("crw", "DELETE"), ("cdr", "WRITE"), ("cdw", "READ")]
)
def test_check_fails_if_acl_makes_new_locks_unusable(
    zkfence_ensemble, zkfence_zk, zkfence_namespace, source, granted, missing
):
    acl = f"world:anyone:{granted}"
    zkfence_zk.create(zkfence_namespace, acl=parse_acl(acl) if source == "inherited" else None)
    flags = ["--acl", acl] if source == "configured" else []
    report = check("--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace, *flags)
    assert report.status == 1
    assert f"no {missing} permission" in report.describe("namespace")
    zkfence_zk.delete(zkfence_namespace)  # fails if the check left a node behind


def test_check_requires_acl_option_if_acl_cannot_be_inherited(zkfence_ensemble, make_namespace):
    others = [make_digest_acl(user, "pw", create=True, delete=True, read=True, write=True) for user in "ab"]
    flags = "--zk", zkfence_ensemble.hosts, "--namespace", make_namespace(*others), "--zk-auth", "digest:a:pw"
    assert check(*flags).status == 1
    assert check(*flags, "--acl", format_acl(others)).status == 0


@pytest.mark.slow
def test_single_address_of_ensemble_gets_hint_and_stays_healthy() -> None:
    with LocalEnsemble(2, durable=False) as ensemble:
        for address in ensemble.hosts.split(","):
            report = check("--zk", address)
            assert (report.status, report.findings["addresses"]["status"]) == (0, "ok")
            assert f"{address},{address}" in report.describe("addresses")
        for hosts in (ensemble.hosts, f"{address},{address}"):
            report = check("--zk", hosts)
            assert (report.status, "addresses" in report.findings) == (0, False)


@pytest.mark.slow
def test_ensemble_that_can_lose_writes_gets_warning_and_stays_healthy(monkeypatch):
    query = Probe.query

    def query_with_version(probe, command):
        response, port = query(probe, command)
        line = f"Zookeeper version: {version}-abc, built on 2025-08-19" if version else ""
        return re.sub("Zookeeper version: .*", line, response), port

    monkeypatch.setattr(Probe, "query", query_with_version)
    affected = {"3.8.0": True, "3.8.6": True, "3.9.3": True, "3.9.4": False, "3.10.0": False, None: False}
    with LocalEnsemble(2, durable=False) as ensemble:
        for version, is_affected in affected.items():
            report = check("--zk", ensemble.hosts)
            assert (report.status, "server versions" in report.findings) == (0, is_affected), version
            if is_affected:
                hosts = ensemble.hosts.replace(",", ", ")
                assert report.describe("server versions").startswith(f"warning the version on {hosts} can lose")
