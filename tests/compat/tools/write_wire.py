"""Record a release's wire formats: stamps, gateway exchanges, Redis function responses and histories."""

import json
import shutil
import tempfile
from pathlib import Path

import zkfence
from zkfence import FencedLock
from zkfence.testing import LocalEnsemble
from zkfence.verify import Recorder
from zkfence_receivers import HttpReceiver, MemoryReceiver, Mode, Stamp, Token, gateway
from zkfence_receivers.testing import LocalRedis

from ...tools.unfenced import Unfenced
from . import places, wire

STAMPS = [
    Stamp(Token(2**63 - 1), "4711c0ffee/Bücher/7 {a}:100%", "holder-7", op=2**53 - 1),
    Stamp(Token(7), "4711c0ffee/a", "holder-7", Mode.READ),
    Stamp(Token(1)),
]


def write_wire(release: Path) -> None:
    exchanges: list[dict[str, object]] = []
    application = wire.recording(gateway(MemoryReceiver(), key=wire.KEY), exchanges)
    with wire.serving(application) as url, HttpReceiver(url, key=wire.KEY) as store:
        results = wire.exercise_client(store)
        by_hand = [{"request": each, "answer": wire.send_request(url, each)} for each in wire.MANUAL_REQUESTS]
    with LocalRedis() as server, server.client() as client:
        answers = wire.call(client)
    stamps = [{"json": each.to_json(), "headers": each.to_headers(), "is": repr(each)} for each in STAMPS]
    found = {
        "stamps": stamps,
        "exchanges": exchanges[: -len(by_hand)],
        "heard": results,
        "by_hand": by_hand,
        "answers": answers,
    }
    (release / "wire.json").write_bytes(places.to_json(found))


def write_history(release: Path) -> None:
    """Record a history with a fenced store and an unfenced store that accepts a stale write."""
    shutil.rmtree(release / "history", ignore_errors=True)
    recorder = Recorder(release / "history", "worker")
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalEnsemble() as ensemble,
        zkfence.connect(ensemble.hosts) as client,
    ):
        lock = recorder.lock(FencedLock(client, "reports/7"))
        fenced = recorder.receiver(MemoryReceiver(), store="fenced", appending=True)
        unfenced = recorder.receiver(Unfenced(folder), store="unfenced")
        for line in (b"one\n", b"two\n"):
            with lock as grant:
                for store in (fenced, unfenced):
                    report = store.claim("r", grant)
                    report.write((report.read() or b"") + line)
                if line == b"one\n":
                    late = grant.stamp("r")
        unfenced.apply_stamped("r", b"late\n", late)
    (file,) = (release / "history").iterdir()
    start, *operations = file.read_text().splitlines(keepends=True)
    anonymized = json.loads(start) | {"clock": "4711", "program": "worker.py"}
    file.write_text(json.dumps(anonymized) + "\n" + "".join(operations))
    file.rename(file.with_name("worker.jsonl"))
