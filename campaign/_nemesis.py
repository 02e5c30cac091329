"""The fault injector, called a nemesis as in Jepsen. It runs several faults concurrently."""

import itertools
import random
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from typing import Final

from zkfence.verify import Recorder

from ._environment import Environment
from ._faults import LANES, Fault, name_of
from ._schedule import schedule

# History action for a fault. It starts when the fault is injected and completes when the workers can recover.
FAULT: Final = "fault"


class Nemesis:
    def __init__(self, env: Environment, recorder: Recorder, on_fault: Callable[[str], object]) -> None:
        """Create a fault injector that calls ``on_fault`` with the name of each fault as it starts."""
        self._env = env
        self._recorder = recorder
        self._on_fault = on_fault

    def run(self, faults: Sequence[Fault], seed: str, seconds: float, *, once: bool) -> None:
        """Inject faults for ``seconds``, and undo all of them before returning.

        If ``once`` is true, inject each fault only once, and return early when all have run.
        """
        plans = {}
        for name, lane in LANES.items():
            if chosen := [fault for fault in lane.faults if fault in faults]:
                plan = schedule(list(dict.fromkeys(chosen)) if once else chosen, f"{seed} {name}")
                plans[name] = itertools.islice(plan, len(set(chosen))) if once else plan
        with ThreadPoolExecutor(len(LANES)) as threads:
            try:
                running = [
                    threads.submit(self._run, plan, 0.0 if once else LANES[name].max_gap)
                    for name, plan in plans.items()
                ]
                wait(running, seconds, FIRST_EXCEPTION)
            finally:
                self._env.finished.set()
        for each in running:
            each.result()

    def _run(self, plan: Iterable[tuple[Fault, random.Random]], max_gap: float) -> None:
        for fault, rng in plan:
            self._env.wait(rng.uniform(0.0, max_gap))
            if self._env.finished.is_set():
                return
            self._inject(fault, rng)

    def _inject(self, fault: Fault, rng: random.Random) -> None:
        self._on_fault(name_of(fault))
        invocation = self._recorder.invoke(FAULT, resource=name_of(fault))
        for _ in fault(self._env, rng):
            invocation.ok()
