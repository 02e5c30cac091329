"""Redis fixtures. Each module gets its own server, because tests reconfigure it, replace its library and kill it."""

from collections.abc import Iterator

import pytest

from tests.tools.tiers import slow
from zkfence_receivers.testing import LocalRedis

from .tools.backends import WITHOUT_FUNCTIONS, Backend
from .tools.wire import valkey


@pytest.fixture(scope="module")
def server() -> Iterator[LocalRedis]:
    with LocalRedis() as server:
        yield server


@pytest.fixture(scope="module", params=["redis, function", *slow("redis, script", "valkey, function")])
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    kind, _, how = request.param.partition(", ")
    with LocalRedis(executable=valkey() if kind == "valkey" else None) as server:
        with server.client() as client:
            client.execute_command("ACL", "SETUSER", "scripts", *WITHOUT_FUNCTIONS)
        yield Backend(server, "scripts" if how == "script" else "default")
