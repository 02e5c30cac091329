"""Checks that the servers of an ensemble have the same data, and names those that differ."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

from kazoo.exceptions import KazooException
from kazoo.handlers.threading import KazooTimeoutError

from ..._config._settings import Config
from ..._connect import open_client
from ..._core._layout import Layout
from ..._core._operations import Failure
from ..._errors import LockError
from ..._session._driver import DeadlinePassed, Driver
from ..._session._session import Session
from ._comparison import MAX_LISTED_NAMES, Comparison, Stats
from ._finding import Finding, Status, in_thread
from ._servers import ServerState

_NAME: Final = "agreement"
_EXAMPLES: Final = 3
_COMPARE_ALL: Final = "Pass --compare-all to compare every node, but not in a probe"


def check_agreement(
    servers: Sequence[ServerState], layout: Layout, seconds: float, config: Config, *, compare_all: bool
) -> Iterator[Finding]:
    """Compare the available servers for at most ``seconds``. The finding is never a failure.

    A probe that failed here would take every worker out of service, although the stores still protect the data.
    """
    candidates = [server for server in servers if server.is_serving and not server.is_standalone]
    comparison = Comparison(layout, everything=compare_all)
    interruption = None
    if len(candidates) > 1:
        deadline = time.monotonic() + seconds
        try:
            in_thread(lambda: _compare(comparison, candidates, deadline, config)).result(seconds)
        except TimeoutError, DeadlinePassed, KazooTimeoutError:
            interruption = Finding(_NAME, Status.UNKNOWN, "the comparison did not finish in time", "Increase --timeout")
        except (LockError, KazooException, Failure) as error:
            found = f"the comparison was interrupted: {str(error) or type(error).__name__}"
            interruption = Finding(_NAME, Status.UNKNOWN, found, "Run the check again")
    if comparison.differences:
        yield _disagreement(list(comparison.differences))
    elif comparison.is_finished:
        yield _no_difference(comparison)
    elif interruption is not None:
        yield interruption
    elif compare_all:
        found = "only one server is available, so there is nothing to compare"
        yield Finding(_NAME, Status.UNKNOWN, found, "If it is part of an ensemble, list every server with --zk")


def _compare(comparison: Comparison, servers: Sequence[ServerState], deadline: float, config: Config) -> None:
    """Open a session on each distinct server, and run the comparison."""
    addresses = Counter(server.finding.name for server in servers)
    drivers: dict[str, Driver] = {}
    server_ids = set()
    with ExitStack() as stack:
        for server in servers:
            name = server.finding.name
            settings = replace(config, hosts=name, connect_timeout=max(deadline - time.monotonic(), 0.001))
            session = Session.of(stack.enter_context(open_client(settings, server.ip)))
            # A server with two addresses must not outvote another one. A session id starts with its server's id.
            server_id = (session.session_id or 0) >> 56
            if server_id not in server_ids:
                server_ids.add(server_id)
                label = name if addresses[name] == 1 else f"{name} ({server.ip})"
                drivers[label] = stack.enter_context(Driver(session, session.now() + deadline - time.monotonic()))
        if len(drivers) > 1:
            comparison.run(drivers)


def _disagreement(differences: Sequence[tuple[str, Stats]]) -> Finding:
    odd = list(dict.fromkeys(name for _, stats in differences for name in _outside_majority(stats)))
    if len(odd) == len(differences[0][1]):
        who = f"{' and '.join(odd)} differ, and no majority shows which is the odd one"
    else:
        who = f"{' and '.join(odd)} {'differs' if len(odd) == 1 else 'differ'} from the others"
    examples = ", ".join(path for path, _ in differences[:_EXAMPLES])
    return Finding(
        _NAME,
        Status.WARNING,
        f"the servers disagree: {who}. Nodes that differ: at least {len(differences):,}, including {examples}",
        "A lock can have two holders, or stay blocked. Restart no server until you have read `zkfence docs repair`",
    )


def _outside_majority(stats: Stats) -> list[str]:
    """Return the servers whose stat is not that of a majority, which is all of them if there is no majority."""
    votes = Counter(stats.values())
    return [name for name, stat in stats.items() if 2 * votes[stat] <= len(stats)]


def _no_difference(comparison: Comparison) -> Finding:
    if comparison.denied is not None:
        found = f"not all nodes were compared: this client has no READ permission on {comparison.denied}"
        return Finding(_NAME, Status.UNKNOWN, found, "Pass credentials that have it with --zk-auth")
    if comparison.has_too_many_names:
        found = f"the locks were not compared: the namespace has more than {MAX_LISTED_NAMES:,} lock names"
        return Finding(_NAME, Status.UNKNOWN, found, _COMPARE_ALL)
    extent = "a sample of " if comparison.is_sample else ""
    found = f"{comparison.servers} servers agree on {extent}{comparison.equal:,} nodes"
    if comparison.changing:
        found += f"; skipped because they were changing: {comparison.changing:,}"
    return Finding(_NAME, Status.OK, found, _COMPARE_ALL if comparison.is_sample else "")
