from contextlib import closing

import pytest
from obstore.store import MemoryStore

from tests.tools.tiers import slow

from ..object_store.conftest import azurite as azurite
from .tools.backends import S3, Files, Obstore


@pytest.fixture(
    params=[
        "xattr",
        "obstore",
        *slow("sidecar", "s3"),
        *(pytest.param(n, marks=pytest.mark.long) for n in ("moto", "azure")),
    ]
)
def backend(request, tmp_path):
    if request.param in ("s3", "moto"):
        server = request.getfixturevalue(f"zkfence_{request.param}")
        with closing(server.client()) as client:
            yield S3(client, server.bucket)
    elif request.param == "obstore":
        yield Obstore(MemoryStore())
    elif request.param == "azure":
        yield Obstore(request.getfixturevalue("azurite").store())
    else:
        yield Files(tmp_path / "store", request.param == "xattr")


@pytest.fixture
def store(backend):
    with backend.open() as store:
        yield store
