"""An end-to-end scenario for a secured deployment. All connection settings come from environment variables."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import urllib3
from typer.testing import CliRunner

import zkfence
from tests.tools.waiting import eventually
from zkfence.cli._app import app
from zkfence_receivers import StaleToken, aio, open_receiver
from zkfence_receivers.testing._server import free_ports

from .servers import SECRET

ZKFENCE = str(Path(sys.executable).with_name("zkfence"))


def run_failover_scenario(deployment, monkeypatch):
    for name, value in deployment.environment.items():
        monkeypatch.setenv(name, value)
    url, listen = os.environ["STORE"], f"127.0.0.1:{free_ports(1)[0]}"
    _cli("check $STORE --timeout 2m")
    for user, cause in (("worker:wrong", "rejected the credentials"), (f"guest:{SECRET}:zk", "READ permission")):
        assert cause in _cli("check --timeout 2m", 1, ZKFENCE_ZK_SASL_FILE=None, ZKFENCE_ZK_SASL=f"DIGEST-MD5:{user}")

    with (
        _started("receiver", "serve", url, "--listen", listen, "--check-lease"),
        zkfence.connect() as zk,
        open_receiver(url) as store,
        open_receiver(f"http://{listen}") as gateway,
    ):
        eventually(lambda: _is_healthy(listen), "the gateway starts", every=0.2)
        stale = _quickstart(zk, store, b"1")
        _quickstart(zk, gateway, b"2")
        _administer(deployment, zk, store, "before")

        script = 'echo started && read -r line && "$0" put -- echo "$line"'
        with _started("run", "job", "--store", url, "--", "sh", "-c", script, ZKFENCE) as job:
            assert job.stdout.readline() == "started\n"
            deployment.fail_over()
            assert (job.communicate("survived\n")[0], job.returncode) == ("", 0)
        assert subprocess.check_output([ZKFENCE, "get", "job", "--store", url]) == b"survived\n"

        eventually(lambda: _is_healthy(listen), "the gateway finds the new master", every=0.2)
        with pytest.raises(StaleToken):
            store.apply_stamped("report-7", b"stale", stale)
        _quickstart(zk, store, b"3")
        _quickstart(zk, gateway, b"4")
        with zkfence.FencedLock(zk, "report-7") as grant:
            assert store.claim("report-7", grant).read() == b"1234"
            assert asyncio.run(_read_async(url, grant)) == b"1234"
        _administer(deployment, zk, store, "after")


def _quickstart(zk, store, line):
    """Append ``line`` to the report. Return an unused stamp of the released grant."""
    with zkfence.FencedLock(zk, "report-7") as grant:
        report = store.claim("report-7", grant)
        report.write((report.read() or b"") + line)
        return grant.stamp("report-7")


async def _read_async(url, grant):
    async with aio.open_receiver(url) as store:
        return await (await store.claim("report-7", grant)).read()


def _administer(deployment, zk, store, name):
    findings = json.loads(_cli("check $STORE --timeout 2m --json"))["findings"]
    assert [each["status"] for each in findings if each["name"] in ("quorum", "session", "access")] == ["ok"] * 3
    _cli("receiver check $STORE")
    _cli("receiver redis deploy $STORE")
    deployment.write_unfenced(name)
    with zkfence.FencedLock(zk, name) as grant:
        token, lock = grant.token.dotted, grant.stamp(name).lock
        _cli(f"receiver adopt $STORE {name} --lock {lock} --token 999.0 --yes")
        _cli(f"receiver reset-mark $STORE {name} --expect 999.0 --to {token} --reason test --yes")
        assert store.mark(name).token == grant.token
        assert token in _cli(f"receiver show $STORE {name}")
        eventually(lambda: token in _cli("locks list"), "the lock is listed")
        assert token in _cli(f"locks show {name}")
        _cli(f"locks break {name} --expect {token} --yes")
        assert grant.lost.wait(60)
    assert json.loads(_cli(f"locks tidy {name} --idle 0s --yes --json"))["removed"] == 1
    above = grant.token.epoch + 10
    _cli(f"epoch raise --above {above}.0 --yes")
    _cli(f"namespace adopt --id {lock.partition('/')[0]} --above {above}.0 --yes")
    with zkfence.FencedLock(zk, name) as grant:
        assert grant.token.epoch > above


def _cli(line, status=0, **environment):
    result = CliRunner(env=environment).invoke(app, list(map(os.path.expandvars, line.split())), catch_exceptions=False)
    assert result.exit_code == status, f"{line}\n{result.output}"
    assert SECRET not in result.output, line
    return result.stdout


@contextmanager
def _started(*arguments):
    with subprocess.Popen([ZKFENCE, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


def _is_healthy(address):
    with suppress(urllib3.exceptions.HTTPError), urllib3.PoolManager() as http:
        return http.request("GET", f"http://{address}/health", retries=False).status < 300
