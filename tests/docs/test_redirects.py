"""No HTTP example counts a write as done if a proxy has redirected it to a page that responds with 200."""

import os
import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from ..tools.pages import FOR_USERS, ROOT, blocks
from ..tools.waiting import TIMEOUT

pytestmark = pytest.mark.slow

SOURCES = [(f"{block.page.name} {block.language}", block.code) for page in FOR_USERS for block in blocks(page)]
SOURCES += [(f"{file.name} python", file.read_text()) for file in ROOT.glob("examples/*.py")]
CLIENT = re.compile(r"\bcurl |^(import|from) (urllib3|urllib\.request|requests|httpx|aiohttp)", re.MULTILINE)
EXAMPLES = [pytest.param(name, code, id=name) for name, code in SOURCES if CLIENT.search(code)]


class Proxy(BaseHTTPRequestHandler):
    def respond(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200 if self.path == "/sign-in" else self.server.status)
        self.send_header("Location", "/sign-in")
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_GET = do_POST = do_PUT = respond  # noqa: N815


@pytest.fixture
def proxy():
    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


def as_program(name, code):
    """Return a program that makes only the example's HTTP calls."""
    match name:
        case "run.md sh":
            return code.split("'")[1]  # the redirects begin after `zkfence run` has claimed
        case "outbox.md python":
            return f"{code}\nimport types\nsend(types.SimpleNamespace(key='a', body=b''))"
        case "service.md python":
            parts = re.findall(r"^\w+ urllib3.*|^def post.*\n(?: .*\n)+", code, re.MULTILINE)
            return "\n".join([*parts, "post('https://mail.example', 'a', {}, accept=402)"])
    return code


@pytest.mark.parametrize(("name", "code"), EXAMPLES)
def test_redirected_write_fails(zookeeper, proxy, name, code):
    addresses = r"https://mail\.example|(http://127\.0\.0\.1|localhost):\d+"
    program, replaced = re.subn(addresses, f"http://127.0.0.1:{proxy.server_port}", as_program(name, code))
    assert replaced
    program = program.replace("zk1:2181,zk2:2181,zk3:2181", zookeeper)
    command = ["bash" if name.endswith(" sh") else sys.executable, "-c", program]
    environment = os.environ | {"ZKFENCE_ZK": zookeeper, "ZKFENCE_HEADERS": os.devnull}
    for status in (200, 302, 307):
        proxy.status = status
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
        assert (done.returncode == 0) == (status == 200), f"{status}: {done.stderr}"
