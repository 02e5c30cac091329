"""Clients and gateways of 0.4.0, which sent and served changes only as PUT and DELETE, mixed with the current ones."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.tools.nginx import DEFAULTS, KEY, LocalGateway, LocalNginx, documented
from zkfence_receivers import HttpReceiver
from zkfence_receivers.conformance import Grant

from .tools.baselines import TOP, environment_for

# The program uses each size for a first request, which cannot know the gateway's release, and for later ones.
CLIENT = """
import sys, uuid
import zkfence_receivers
from zkfence_receivers import HttpReceiver, StaleToken, Stamp, Token

sources, url, key = sys.argv[1:]
assert zkfence_receivers.__file__.startswith(sources)
for op in (1, None):
    for size in (0, 8000, 900_000):
        with HttpReceiver(url, key=key) as store:
            name = uuid.uuid4().hex
            store.apply_stamped(name, bytes(size), Stamp(Token(6), op=op))
            report = store.claim(name, Stamp(Token(7), op=op))
            assert report.read() == bytes(size)
            for number in range(5):
                data = bytes([number]) * size
                report.write(data)
                assert report.read() == data
                assert report.delete()
                assert report.read() is None
            store.claim(name, Stamp(Token(8), op=op)).write(b"newer")
            for late in (lambda: report.write(data), report.delete):
                try:
                    late()
                except StaleToken:
                    continue
                raise AssertionError("a stale change was accepted")
            assert store.size(name) == len(b"newer")
"""


@pytest.fixture(scope="module")
def sources(old_sources: Callable[[str], Path]) -> dict[str, Path]:
    return {"old": old_sources("0.4.0"), "new": TOP}


@pytest.fixture(scope="module")
def gateways(sources: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, LocalGateway]]:
    store = tmp_path_factory.mktemp("store")
    with LocalGateway(store, sources["old"]) as old, LocalGateway(store, sources["new"]) as new:
        yield {"old": old, "new": new}


@pytest.mark.parametrize(
    ("client", "behind", "settings"),
    [
        ("old", ["new"], None),
        ("new", ["old"], None),
        ("new", ["old", "old"], "defaults"),
        ("new", ["old", "new"], "defaults"),
        ("new", ["new", "old"], "documented"),
        ("old", ["old", "new"], "documented"),
    ],
    ids=lambda value: "+".join(value) if isinstance(value, list) else value or "direct",
)
def test_client_works(
    client: str, behind: list[str], settings: str | None, sources: dict[str, Path], gateways: dict[str, LocalGateway]
) -> None:
    servers = [gateways[release] for release in behind]
    with ExitStack() as stack:
        url = servers[0].url
        if settings is not None:
            url = stack.enter_context(LocalNginx(DEFAULTS if settings == "defaults" else documented(), servers)).url
        command = [sys.executable, "-P", "-c", CLIENT, sources[client], url, KEY]
        done = subprocess.run(command, env=environment_for(sources[client]), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_client_follows_upgrade_and_rollback_of_gateways(sources: dict[str, Path], tmp_path: Path) -> None:
    def methods_of_a_large_write() -> list[str]:
        before = len(nginx.attempts())
        report.write(bytes(900_000))
        report.read()  # nginx logs a request after its response, but before it handles the next one
        return [method for method, *_ in nginx.attempts()[before:] if method in ("PUT", "POST")]

    (tmp_path / "store").mkdir()
    (installed := tmp_path / "installed").symlink_to(sources["old"])
    with (
        LocalGateway(tmp_path / "store", installed) as gateway,
        LocalNginx(documented(), [gateway, gateway]) as nginx,
        HttpReceiver(nginx.url, key=KEY) as store,
    ):
        report = store.claim("r", Grant(7))
        report.read()
        assert methods_of_a_large_write() == ["PUT"], "an old gateway would reject a POST without reading it"
        installed.unlink()
        installed.symlink_to(sources["new"])
        gateway.restart()
        assert methods_of_a_large_write() == ["POST"]
        installed.unlink()
        installed.symlink_to(sources["old"])
        gateway.restart()
        report.read()
        report.write(bytes(900_000))  # its POST is rejected, or nginx responds with 502
        report.read()
        assert methods_of_a_large_write() == ["PUT"]
