"""A dedicated ensemble for these tests, which kill and pause servers and so cannot use the shared one."""

from collections.abc import Iterator

import pytest

from zkfence.testing import LocalEnsemble


@pytest.fixture(scope="package")
def three_nodes() -> Iterator[LocalEnsemble]:
    with LocalEnsemble(3) as ensemble:
        yield ensemble


@pytest.fixture
def ensemble3(three_nodes: LocalEnsemble) -> Iterator[LocalEnsemble]:
    """Yield the three-server ensemble, and resume or restart its servers after the test."""
    yield three_nodes
    for node in three_nodes.nodes:
        if node.running:
            node.resume()
        else:
            node.start()
    for node in three_nodes.nodes:
        node.wait_until_up()
        node.wait_until_serving()
    three_nodes.wait_for_quorum()
