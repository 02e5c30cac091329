"""Benchmark loop that measures every implementation in every scenario, rotating their order between rounds."""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from typing import Final

from zkfence_receivers.testing import LocalRedis

from .._common._link import slow_link
from .._common._worker_process import WorkerFailed
from ._options import Options
from ._results import Results, Series
from ._row import IDLE, POOL, REDIS, Row
from ._servers import Servers
from ._worker_group import SESSION_TIMEOUT, WorkerGroup

_FILL: Final = Row("fill", "", 1, "fill")
_WARM_UP: Final = (Row("warm-up", "", 8, "own"), Row("warm-up", "", 8, "one"))
# Idle for long enough that a new grant cannot rely on the lease from an earlier write.
_IDLE_SECONDS: Final = 0.8 * SESSION_TIMEOUT
_AFTER_IDLE_SECONDS: Final = 0.35 * SESSION_TIMEOUT  # time until new writes extend the lease again


def run(options: Options, servers: Servers, results: Results, progress: Callable[[str], object]) -> None:
    """Fill in ``results`` step by step, so that an interrupted run has something to report."""
    setting = results.setting
    with ExitStack() as stack:
        hosts = stack.enter_context(slow_link(servers.port, setting.link)) if setting.link else servers.hosts
        redis_port = stack.enter_context(LocalRedis()).port if REDIS in results.rows else 0
        groups = {
            each: stack.enter_context(closing(WorkerGroup(each, hosts, redis_port))) for each in results.contenders
        }
        for contender, group in groups.items():
            progress(f"{setting.title}: preparing {contender.title}")
            with suppress(WorkerFailed):  # the measurements below will report the failure
                if any(row.names == "pool" for row in results.rows):
                    with closing(WorkerGroup(contender, servers.hosts, redis_port)) as other:
                        other.measure(_FILL, 0, POOL)
                if options.warm_up and not setting.link:
                    for row in _WARM_UP:
                        group.measure(row, options.warm_up)
        for row in results.rows:
            runners = [contender for contender in groups if contender.skips is not row]
            for round_ in range(1 if row is IDLE else options.rounds_in(setting)):
                for contender in runners:
                    progress(f"{setting.title}: {row.title}, round {round_ + 1}, {contender.title}")
                    _add_cell(results.series[row, contender], groups[contender], row, options.seconds_in(setting))
                runners = runners[1:] + runners[:1]


def _add_cell(series: Series, group: WorkerGroup, row: Row, seconds: float) -> None:
    try:
        if not series.cells or series.cells[-1] is None:
            group.measure(row, 0)  # starts the workers and creates the lock
        if row is IDLE:
            time.sleep(_IDLE_SECONDS)
        series.cells.append(group.measure(row, _AFTER_IDLE_SECONDS if row is IDLE else seconds))
    except WorkerFailed as failure:
        series.cells.append(None)
        series.failures.append(str(failure))
