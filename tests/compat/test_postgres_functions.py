"""The health check tells the PostgreSQL functions of earlier releases from the current ones."""

import re

import pytest

from ..cli.tools.receiver_command import run
from .tools.baselines import COMPAT, LAST_RELEASE, inherited, name_of

FUNCTIONS = "SELECT proname::text, prosrc FROM pg_proc WHERE pronamespace = 'zkfence'::regnamespace"


@pytest.mark.parametrize("stored", sorted(COMPAT.glob("*/postgres.stored")), ids=name_of)
def test_check_names_the_functions_that_a_migration_changes(place):
    def outdated():
        found = re.search(r"WARNING: outdated: (.*?)\.", run("check", place.url).stdout)
        return set(found[1].split(", ")) if found else set()

    before, reported = set(place.execute(FUNCTIONS)), outdated()
    assert run("migrate", place.url).status == 0

    assert reported == {name for name, _ in set(place.execute(FUNCTIONS)) - before}
    assert (run("check", place.url).status, outdated()) == (0, set())


@pytest.mark.parametrize("stored", [inherited(COMPAT / LAST_RELEASE / "postgres.stored")], ids=name_of)
def test_function_that_changed_since_the_last_release_has_a_higher_version(place):
    def version(body):
        return max(map(int, re.findall(r"-- zkfence_v(\d+)", body)), default=1)

    before = dict(place.execute(FUNCTIONS))
    place.migrate()
    for name, body in place.execute(FUNCTIONS):
        assert before.get(name, body) == body or version(body) > version(before[name]), name
