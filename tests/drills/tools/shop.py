"""The customers and the third parties of examples/orders."""

import http.client
import json
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count

from tests.tools.waiting import eventually

PATIENCE = 180.0  # seconds; covers a session timeout and the worker's backoff
PRICES = (100, 20, 3)


def is_declined(order: int) -> bool:
    return order % 5 == 0


class Providers(ThreadingHTTPServer):
    """A payment and a mail service that deduplicate by idempotency key. Charges of ``slow`` orders hang.

    The first email is rejected.
    """

    def __init__(self, slow: set[int]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.slow = slow
        self.resume = threading.Event()
        self.has_rejected_mail = False
        self.calls: list[tuple[str, str, dict]] = []

    def effects(self, path: str) -> dict[int, list[dict]]:
        """Return each order's distinct requests. A key that is reused with another body counts twice."""
        distinct = {(key, str(body)): body for called, key, body in self.calls.copy() if called == path}
        effects = defaultdict(list)
        for body in distinct.values():
            effects[body["order"]].append(body)
        return dict(effects)


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/mail" and not self.server.has_rejected_mail:  # only from the payment service is 402 a result
            self.server.has_rejected_mail = True
            self.send_error(402)
            return
        self.server.calls.append((self.path, self.headers["Idempotency-Key"], body))
        if body["order"] in self.server.slow:
            self.server.resume.wait()
        with suppress(ConnectionError):  # the caller was killed
            self.send_response(402 if self.path == "/charges" and is_declined(body["order"]) else 200)
            self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Customers:
    def __init__(self, port: int) -> None:
        self._port = port
        self.checked_out: list[int] = []

    def request(self, method: str, path: str, together: threading.Barrier | None = None) -> int:
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=PATIENCE)) as connection:
            connection.connect()
            if together:
                together.wait(PATIENCE)
            connection.request(method, path)
            return connection.getresponse().status

    def insist(self, method: str, path: str) -> None:
        def succeeds() -> bool:
            status = self.request(method, path)
            assert status in (202, 204, 503), f"{method} {path}: {status}"
            return status != 503

        eventually(succeeds, f"{method} {path}", PATIENCE, every=0.3)

    def buy(self, order: int) -> None:
        """Add the items concurrently, one of them twice, and check out twice."""
        paths = [f"/orders/{order}/items/{item}?cents={cents}" for item, cents in enumerate(PRICES)]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self.insist, ["PUT"] * 4, [*paths, paths[0]]))
        self.insist("POST", f"/orders/{order}/checkout")
        if order % 2 == 0:
            self.insist("POST", f"/orders/{order}/checkout")
        self.checked_out.append(order)

    @contextmanager
    def buying(self, first: int) -> Iterator[None]:
        """Place orders in the background."""
        done = threading.Event()

        def run() -> None:
            for order in count(first):
                self.buy(order)
                if done.wait(0.3):
                    return

        with ThreadPoolExecutor(1) as pool:
            self._background = pool.submit(run)
            try:
                yield
            finally:
                done.set()
            self._background.result()

    def wait_for_orders(self) -> None:
        target = len(self.checked_out) + 3
        eventually(lambda: len(self.checked_out) >= target or self._background.done(), "more orders", PATIENCE)
        if self._background.done():
            self._background.result()
