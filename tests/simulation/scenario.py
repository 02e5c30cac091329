"""A fault-free simulated world that a test drives step by step, to count requests and wake-ups exactly."""

from dataclasses import replace

from zkfence._core import _operations as core
from zkfence._core._kinds import EXCLUSIVE
from zkfence._core._release import leave

from .randomness import Randomness
from .small_world import CONFIGURATIONS
from .task import INTERRUPTED, Task
from .worker import Worker
from .world import World


class Scenario:
    """A simulation with four sessions. Every action runs until the simulation is idle."""

    def __init__(self):
        profile = replace(
            CONFIGURATIONS[0].profile, workers=0, clients=4, links=[(0.0, 0.0)] * 4, end=1001, ceiling=1000
        )
        self.world = World(Randomness(0), profile)
        for client in self.world.clients:
            client.connect()
        self.round_trips = []  # requests of the last action, such as ["Create Get", "Children"]
        self.woken = []  # one contender per wake-up in the last action

    def acquire(self, kind=EXCLUSIVE, *, session=0, name="a"):
        """Start an acquisition and return its contender, which holds the lock or is queued."""
        return self.acquire_together({session: name}, kind)[0]

    def acquire_together(self, names, kind=EXCLUSIVE):
        """Start concurrent acquisitions. ``names`` maps each session to a lock name."""
        tasks = {Task(self.world.clients[session], self.world.fresh_id()): name for session, name in names.items()}
        for task in tasks:
            task.client.tasks.append(task)
        contenders = [Contender(self, task, kind, name) for task, name in tasks.items()]
        self.run(lambda: [task.wake() for task in tasks])
        return contenders

    def run(self, action):
        self.round_trips, self.woken = [], []
        action()
        self.world.timeline.run(lambda: None)


class Contender(Worker):
    def __init__(self, scenario, task, kind, name):
        self._scenario = scenario
        super().__init__(scenario.world, task, kind, name)

    @property
    def holds(self):
        return self._task in self._world.idle_waiters

    def release(self):
        assert self.holds
        self._scenario.run(lambda: self._world.wake_holder(self._task))

    def give_up(self):
        self._scenario.run(self._task.interrupt)

    def work(self):
        steps, response = super().work(), None
        while True:
            try:
                effect = steps.send(response)
            except StopIteration:
                return
            if isinstance(effect, core.Batch):
                self._scenario.round_trips.append(" ".join(type(each).__name__ for each in effect.operations))
            response = yield effect
            if isinstance(effect, core.WaitChanged) and response is not INTERRUPTED:
                self._scenario.woken.append(self)

    def _leave(self, attempts):
        """Release each attempt separately, like ``release()``. The base class sometimes uses the bulk release."""
        for attempt in attempts:
            yield from leave(attempt, self._client)
