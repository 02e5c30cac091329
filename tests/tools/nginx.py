"""Debian's nginx in front of gateway processes, with its default settings or the documented ones."""

import http.client
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar, Final

from zkfence_receivers.testing._server import LOOPBACK, LocalServer, find_binary

from .pages import blocks, page_path

KEY: Final = "the-key"
DEFAULTS: Final = """
upstream gateways { server 10.0.0.1:8700; server 10.0.0.2:8700; }
server { listen 8700; proxy_send_timeout 60s; proxy_read_timeout 60s; location / { proxy_pass http://gateways; } }
"""


def documented() -> str:
    (block,) = (each for each in blocks(page_path("gateway.md")) if "upstream gateways" in each.code)
    return block.code


class _HttpServer(LocalServer):
    _startup_timeout: ClassVar[float] = 60.0

    @property
    def url(self) -> str:
        return f"http://{self.host}:{self.port}"

    def _is_ready(self, pid: int) -> bool:
        connection = http.client.HTTPConnection(LOOPBACK, self._ports[0], timeout=5)
        try:
            connection.request("GET", "/mark")
            return connection.getresponse().status == 401
        except OSError:
            return False
        finally:
            connection.close()


class LocalGateway(_HttpServer):
    """`zkfence receiver serve` with the key `KEY`."""

    _kind: ClassVar[str] = "gateway"

    def __init__(self, store: str | Path) -> None:
        super().__init__()
        self._store = str(store)

    def _find(self) -> str:
        return sys.executable

    def _prepare(self, binary: str) -> list[str]:
        command = [binary, "-c", "from zkfence.cli import main; main()", "receiver", "serve", self._store]
        return ["env", f"ZKFENCE_GATEWAY_KEY={KEY}", *command, "--listen", f"{LOOPBACK}:{self._ports[0]}"]


class LocalNginx(_HttpServer):
    """nginx with ``settings`` in its ``http`` block. ``timeout`` replaces their send and read timeouts, in seconds."""

    _kind: ClassVar[str] = "nginx"

    def __init__(self, settings: str, gateways: Sequence[LocalGateway], *, timeout: int | None = None) -> None:
        super().__init__()
        for number, gateway in enumerate(gateways, 1):
            settings = settings.replace(f"10.0.0.{number}:8700", f"{gateway.host}:{gateway.port}")
        assert "10.0.0." not in settings, "an example address was not replaced"
        if timeout is not None:
            settings = re.sub(r"(proxy_(send|read)_timeout) \w+", rf"\1 {timeout}s", settings)
        self._settings = settings

    def attempts(self) -> list[tuple[str, int, str]]:
        """Return the method, the gateway's port and the status of each attempt of the finished requests."""
        found = []
        for line in (self.folder / "access.log").read_text().split("\n")[:-1]:
            method, addresses, statuses = line.split("|")
            for address, status in zip(addresses.split(", "), statuses.split(", "), strict=True):
                if address.startswith(LOOPBACK):  # otherwise no gateway was in service
                    found.append((method, int(address.partition(":")[2]), status))
        return found

    def _find(self) -> str:
        return find_binary("nginx", None, [Path("/usr/sbin")], "Run `make test-all`, which installs it")

    def _prepare(self, binary: str) -> list[str]:
        assert self._settings.count("listen 8700;") == 1
        kinds = ("client_body", "proxy", "fastcgi", "scgi", "uwsgi")
        (self.folder / "nginx.conf").write_text(
            "daemon off; master_process off; pid nginx.own.pid; events {} http {\n"
            + "".join(f"{kind}_temp_path {kind};\n" for kind in kinds)
            + "log_format attempts '$request_method|$upstream_addr|$upstream_status'; access_log access.log attempts;\n"
            + self._settings.replace("listen 8700;", f"listen {LOOPBACK}:{self._ports[0]};")
            + "}"
        )
        return [binary, "-e", "stderr", "-p", str(self.folder), "-c", "nginx.conf"]
