"""A fault-free simulated world that a test drives step by step, to count requests and wake-ups exactly."""

from dataclasses import replace

from zkfence._core import _operations as core
from zkfence._core._kinds import EXCLUSIVE
from zkfence._core._release import leave

from .chance import Chance
from .small_world import CONFIGURATIONS
from .task import INTERRUPTED, Task
from .worker import Worker
from .world import World


class Scenario:
    """One lock and two sessions. Every action runs until the world is idle."""

    def __init__(self):
        weather = replace(CONFIGURATIONS[0].weather, workers=0, end=1001, ceiling=1000)
        self.world = World(Chance(0), weather)
        for client in self.world.clients:
            client.connect()
        self.round_trips = []  # of the last action, such as ["Create Get Get", "Children"]
        self.woken = []  # the contenders that the last action woke, once for each wake-up

    def acquire(self, kind=EXCLUSIVE, *, session=0, new=False):
        """Returns a contender that holds the lock or is queued. ``new``: through a new lock object."""
        client = self.world.clients[session]
        if new:
            client.memories.clear()
        task = Task(client, self.world.fresh_id())
        client.tasks.append(task)
        contender = Contender(self, task, kind)
        self.run(task.wake)
        return contender

    def run(self, action):
        self.round_trips, self.woken = [], []
        action()
        self.world.timeline.run(lambda: None)


class Contender(Worker):
    def __init__(self, scenario, task, kind):
        self._scenario = scenario
        super().__init__(scenario.world, task, kind, "a")

    @property
    def holds(self):
        return self._task in self._world.patient

    def release(self):
        assert self.holds
        self._scenario.run(lambda: self._world.hurry(self._task))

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
        """Always as ``release()`` does; a `Worker` sometimes chooses the bulk path."""
        for attempt in attempts:
            yield from leave(attempt, self._client)
