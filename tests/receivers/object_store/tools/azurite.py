"""Test server wrapper for Azurite, Microsoft's Azure Blob Storage emulator."""

import base64
import contextlib
import hmac
import http.client
from email.utils import formatdate
from typing import ClassVar

from obstore.store import AzureStore

from zkfence_receivers.testing._server import LOOPBACK, LocalServer, find_binary

ACCOUNT = "devstoreaccount1"  # Azurite's well-known default account and key
KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
CONTAINER = "zkfence-test"
NEWLINE = "\n"


class Azurite(LocalServer):
    _kind: ClassVar[str] = "Azurite"
    _startup_timeout: ClassVar[float] = 60.0

    def store(self) -> AzureStore:
        return azure_store(self.port)

    def _find(self) -> str:
        return find_binary("azurite-blob", None, [], "run this test with `make long`, which installs it")

    def _prepare(self, binary: str) -> list[str]:
        port = str(self.port)
        options = ["--silent", "--disableTelemetry", "--skipApiVersionCheck", "--inMemoryPersistence"]
        return [binary, "--blobHost", LOOPBACK, "--blobPort", port, *options]

    def _is_ready(self, pid: int) -> bool:
        """Create the test container, which obstore cannot do, and return whether it exists."""
        path, ms_headers = f"/{ACCOUNT}/{CONTAINER}", f"x-ms-date:{formatdate(usegmt=True)}\nx-ms-version:2021-12-02"
        signed = f"PUT{12 * NEWLINE}{ms_headers}\n/{ACCOUNT}{path}\nrestype:container".encode()
        signature = base64.b64encode(hmac.digest(base64.b64decode(KEY), signed, "sha256")).decode()
        headers = dict(line.split(":", 1) for line in ms_headers.splitlines())
        headers |= {"Authorization": f"SharedKey {ACCOUNT}:{signature}", "Content-Length": "0"}
        connection = http.client.HTTPConnection(LOOPBACK, self.port, timeout=5)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("PUT", f"{path}?restype=container", headers=headers)
            return connection.getresponse().status in (201, 409)
        return False


def azure_store(port: int, container: str = CONTAINER) -> AzureStore:
    """Return a store for Azurite. The explicit key prevents obstore from searching for credentials."""
    return AzureStore(
        container,
        account_name=ACCOUNT,
        account_key=KEY,
        endpoint=f"http://{LOOPBACK}:{port}/{ACCOUNT}",
        client_options={"allow_http": True},
        retry_config={"max_retries": 0},
    )
