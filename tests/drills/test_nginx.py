"""Two gateways behind nginx are stalled, killed and restarted while workers write ("Behind a proxy" in gateway.md)."""

import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest
import urllib3

import zkfence
from tests.tools.nginx import DEFAULTS, KEY, LocalGateway, LocalNginx, documented
from tests.tools.waiting import eventually
from zkfence_receivers import FileReceiver, HttpReceiver, OutcomeUnknown, RetryableError, Stamp, StoreFailed
from zkfence_receivers.conformance import stamp

WRITERS = 6  # half of them write with a delegate
Gateways = tuple[LocalGateway, LocalGateway]


@pytest.fixture
def gateways(tmp_path: Path) -> Iterator[Gateways]:
    # A gateway may stall while it has a resource locked. The other one must then respond before nginx times out.
    store = f"file://{tmp_path}?lock_timeout=0.2"
    with LocalGateway(store) as first, LocalGateway(store) as second:
        yield first, second


@dataclass
class Job:
    """A few changes of one resource, which end at the first error."""

    resource: str
    possible: list[bytes | None]  # what the resource may contain, according to what the worker was told
    error: Exception | None = None

    def run(self, store: HttpReceiver, claimant: zkfence.Grant | Stamp) -> None:
        payload = None
        try:
            handle = store.claim(self.resource, claimant)
            for payload in (b"first", None, b"large" * 10_000, None, b"last"):
                handle.delete() if payload is None else handle.write(payload)
                self.possible = [payload]
        except OutcomeUnknown as error:
            self.possible.append(payload)
            self.error = error
        except RetryableError as error:
            self.error = error


class Workers:
    def __init__(self, zookeeper: str, url: str) -> None:
        self._zookeeper, self._url = zookeeper, url
        self.jobs: list[Job] = []
        self.stopping = threading.Event()

    def work(self, number: int) -> None:
        with (
            zkfence.connect(self._zookeeper, session_timeout=30.0) as zk,
            zkfence.FencedLock(zk, f"worker-{number}") as grant,
            HttpReceiver(self._url, key=KEY) as store,
        ):
            for count in itertools.count():
                job = Job(f"{'delegated' if number % 2 else 'numbered'}-{number}-{count}", [None])
                job.run(store, grant.delegate() if number % 2 else grant)
                self.jobs.append(job)
                if self.stopping.wait(0.1 if job.error else 0):
                    return


# With its defaults, nginx avoids a gateway for 10 seconds after each fault, so only one round is affordable.
@pytest.mark.parametrize(("settings", "rounds"), [(DEFAULTS, 1), (documented(), 3)], ids=["defaults", "documented"])
def test_no_write_is_lost_or_misreported(
    settings: str, rounds: int, gateways: Gateways, zookeeper: str, tmp_path: Path
) -> None:
    def wait_for(gateway: LocalGateway, status: str, count: int, after: Callable[[], None] = lambda: None) -> None:
        """Wait until that many more claims and changes have had this outcome at the gateway."""

        def seen() -> int:
            return sum(each[0] != "GET" and each[1:] == (gateway.port, status) for each in nginx.attempts())

        wanted = seen() + count
        after()
        eventually(lambda: seen() >= wanted, f"{count} responses with {status}", every=0.1)

    with LocalNginx(settings, gateways, timeout=1) as nginx, ThreadPoolExecutor(WRITERS) as threads:
        workers = Workers(zookeeper, nginx.url)
        running = [threads.submit(workers.work, number) for number in range(WRITERS)]
        try:
            for stalled, killed in (gateways, gateways[::-1], gateways)[:rounds]:
                wait_for(stalled, "204", 50)
                wait_for(stalled, "504", 1, after=stalled.pause)
                wait_for(killed, "204", 20)  # the workers continue, so that the delayed requests become outdated
                wait_for(stalled, "204", 50, after=stalled.resume)
                wait_for(killed, "502", 1, after=killed.kill)
                wait_for(killed, "204", 50, after=killed.restart)
        finally:
            workers.stopping.set()
        for each in running:
            each.result()
    for gateway in gateways:
        gateway.stop()  # completes the delayed requests

    with FileReceiver(tmp_path) as store:
        for job in workers.jobs:
            snapshot = store.snapshot(job.resource)
            found = None
            if snapshot is not None:
                with snapshot.open("rb") as file:
                    found = file.read()
            assert found in job.possible, f"{job.resource} ended with {job.error!r}"
    outcomes = Counter((job.resource.partition("-")[0], job.error and type(job.error).__name__) for job in workers.jobs)
    print(outcomes)
    assert outcomes["numbered", None] > 0
    assert outcomes["delegated", None] > 0


def test_rejected_uploads_take_no_gateway_out_of_service(gateways: Gateways) -> None:
    with LocalNginx(DEFAULTS, gateways) as nginx:
        for url, key, message in ((nginx.url, "outdated", "key is missing"), (f"{nginx.url}/x", KEY, "no route")):
            with HttpReceiver(url, key=key) as store:
                for _ in range(100):
                    with pytest.raises(StoreFailed, match=message):
                        store.apply_stamped("r", bytes(900_000), stamp(7))
        assert "502" not in {status for *_, status in nginx.attempts()}


def test_documented_settings_allow_large_writes_and_a_rolling_restart(gateways: Gateways) -> None:
    with LocalNginx(documented(), gateways) as nginx, HttpReceiver(nginx.url, key=KEY) as store:
        report = store.claim("r", stamp(7, op=None))
        for gateway in gateways:
            gateway.stop()
            for _ in range(2):
                report.write(bytes(2**21))
                assert report.read() == bytes(2**21)
            gateway.restart()


def test_documented_settings_resend_no_request_of_older_clients(gateways: Gateways) -> None:
    headers = {"Authorization": f"Bearer {KEY}", "Fencing-Token": "7"}
    with LocalNginx(documented(), gateways, timeout=1) as nginx:
        gateways[0].pause()
        url = f"{nginx.url}/data?resource=r"
        for method in ("PUT", "PUT", "DELETE", "DELETE"):  # nginx takes the gateways in turn
            urllib3.request(method, url, body=b"", headers=headers, retries=False, timeout=60)
        nginx.stop()
        attempts = Counter((method, port) for method, port, _ in nginx.attempts() if method != "GET")
    assert attempts == {(method, gateway.port): 1 for method in ("PUT", "DELETE") for gateway in gateways}
