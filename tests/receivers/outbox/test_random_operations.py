"""An operator retries and skips at random, beside relays of this and the last release that crash and pause.

The relays and the operator append to one log, which gives the order of calls and skips.
"""

import contextlib
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.compat.tools.baselines import LAST_RELEASE, environment_for, sources_of
from tests.tools.waiting import eventually
from zkfence_receivers import ReceiverError, StoreBusy

from ..postgres.tools.bench import Grant
from .test_outbox import env
from .tools.databases import DATABASES

__all__ = ["env"]

pytestmark = pytest.mark.slow

RELAY = Path(__file__).parent / "tools" / "logging_relay.py"


def check_log(lines, keys_of, skipped, slots):
    """Check the order of each resource's calls, and return the number of late ones."""
    resource_of = {key: resource for resource, keys in keys_of.items() for key in keys}
    leader, late, delivered, stopped, reached = 0, Counter(), set(), set(), Counter()
    for what, key, token in map(str.split, lines):
        if what == "leads":
            leader = max(leader, int(token))
        elif what == "skipped":
            stopped.add(key)
        elif int(token) < leader:  # the known exception: the calls in flight of a relay that was replaced while paused
            late[token] += 1
            assert late[token] <= slots
        else:
            resource = resource_of[key]
            position = keys_of[resource].index(key)
            assert key not in stopped, f"{key} was sent after its skip"
            assert position >= reached[resource], f"{key} was sent after a later entry"
            assert set(keys_of[resource][:position]) <= delivered | skipped, f"{key} overtook an entry"
            reached[resource] = position
        if what == "delivered":
            delivered.add(key)
    assert delivered | skipped == set(resource_of)
    return late.total()


@pytest.mark.parametrize(
    ("database", "slots", "seed", "steps"),
    [
        ("postgres", 16, 16, 120),
        ("mysql", 2, 2, 120),
        ("sqlite", 1, 1, 120),
        *(
            pytest.param(name, slots, 100 + slots, 400, marks=[pytest.mark.long, pytest.mark.timeout(1800)])
            for name in DATABASES
            for slots in (1, 2, 16)
        ),
    ],
    indirect=["database"],
)
def test_each_entry_is_delivered_or_skipped_in_order(
    seed, steps, slots, env, zkfence_ensemble, zkfence_namespace, tmp_path
):
    with zkfence_ensemble.client() as zk:
        zk.create(zkfence_namespace)
    chance, log, counts = random.Random(seed), tmp_path / "log", Counter()
    log.touch()
    environments = [None, environment_for(sources_of(LAST_RELEASE, tmp_path / "old"))]
    kind, hosts = type(env.database).__name__.lower(), zkfence_ensemble.hosts + zkfence_namespace
    keys_of, skipped, paused = {f"order-{number}": [] for number in range(12)}, set(), {}
    overdue = set()  # skipped so slowly that a relay may have loaded them, as skip() has reported

    def start(index):
        command = [sys.executable, RELAY, kind, env.database.address, hosts, log, str(chance.random())]
        return subprocess.Popen([*command, str(slots)], env=environments[index], stderr=subprocess.DEVNULL)

    def kill(index):
        relays[index].kill()
        relays[index].wait()

    def restart_crashed():
        for index, relay in enumerate(relays):
            if relay.poll() is not None:
                relays[index] = start(index)
                counts["crashes"] += 1

    def add(body):
        resource = chance.choice(list(keys_of))
        with env.store.transaction(resource, Grant(len(keys_of[resource]) + 1)) as connection:
            key = env.outbox.add(connection, resource, body)
        keys_of[resource].append(key)
        return key

    def skip(*keys):
        try:
            env.outbox.skip(*keys)
        except ReceiverError as error:
            if "may still send it" in str(error):
                overdue.update(keys)
                return
            assert "nothing was changed" in str(error).lower()  # noqa: PT017
            counts["refused skips"] += 1
            return
        skipped.update(keys)
        with log.open("a") as file:
            file.writelines(f"skipped {key} -\n" for key in keys)

    def operate():
        # A killer stays until a crash has counted as its attempt.
        failed = [each.key for each in env.outbox.status().failures if each.tries or each.key not in killers]
        if failed and chance.random() < 0.3:
            with contextlib.suppress(StoreBusy):  # InnoDB's choice in a deadlock with a relay
                counts["retries"] += env.outbox.retry(chance.choice([*failed, None]))
        elif keys := failed or [key for keys in keys_of.values() for key in keys[-1:]]:
            skip(*chance.sample(keys, min(len(keys), chance.choice([1, 1, 2]))))

    def is_drained():
        restart_crashed()
        for entry in env.outbox.failed():
            (skip if entry.set_aside or entry.tries > 2 else bool)(entry.key)
        return not env.outbox.status().waiting

    relays = [start(0), start(1)]
    try:
        eventually(log.read_text, "a relay leads")
        killers = {add(b"kills"), add(b"kills")}
        for step in range(steps):
            restart_crashed()
            for index in [index for index, until in paused.items() if until < time.monotonic()]:
                del paused[index]
                relays[index].send_signal(signal.SIGCONT)
            if step % 15 == 7 and (index := chance.randrange(2)) not in paused:
                if chance.random() < 0.5:
                    kill(index)
                    relays[index] = start(index)
                    counts["kills"] += 1
                else:
                    relays[index].send_signal(signal.SIGSTOP)
                    paused[index] = time.monotonic() + chance.choice([0.3, 2.5])
                    counts["pauses"] += 1
                    if kind == "sqlite":  # a relay that is paused in a transaction would block this thread too
                        with contextlib.closing(env.database.connect()) as probe:
                            probe.execute("PRAGMA busy_timeout = 0")
                            try:
                                probe.execute("BEGIN IMMEDIATE")
                            except probe.OperationalError:
                                paused[index] = 0
                                continue
            for _ in range(min(slots, 3)):  # so that calls overlap
                add(b"poison" if chance.random() < 0.15 else b"mail")
                operate()
            time.sleep(chance.uniform(0, 0.15))
        for index in paused:
            relays[index].send_signal(signal.SIGCONT)
        eventually(is_drained, "the outbox is empty", 200)
    finally:
        kill(0)
        kill(1)

    late = check_log(log.read_text().splitlines(), keys_of, skipped | overdue, slots)
    marked = env.sql("SELECT o.key FROM {outbox} AS o WHERE substr(error, 1, 9) = '[skipped]'")
    assert {str(key) for (key,) in marked} - overdue == skipped - overdue != set()
    assert killers <= skipped | overdue
    assert counts["crashes"]
    assert env.database.count("due IS NULL") == sum(map(len, keys_of.values()))
    print(f"{sum(map(len, keys_of.values()))} entries, {len(skipped)} skipped, {late} late calls, {dict(counts)}")
