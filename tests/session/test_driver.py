"""Tests for `is_from_leader`, which distinguishes responses that confirm a live session from client-side errors."""

import pytest
from kazoo.exceptions import AuthFailedError, NoAuthError

from zkfence import AccessDenied, NotConnected, ZooKeeperFailed
from zkfence._core._operations import BadVersion, ConnectionLost, NodeExists, NoNode, NotEmpty, SessionLost
from zkfence._session._kazoo import is_from_leader


def denied(cause: Exception) -> AccessDenied:
    error = AccessDenied("refused")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize("answer", [None, NoNode(), NodeExists(), BadVersion(), NotEmpty(), denied(NoAuthError())])
def test_leader_response_confirms_session_is_alive(answer: object) -> None:
    assert is_from_leader(answer)


@pytest.mark.parametrize(
    "answer",
    [
        ConnectionLost(),
        SessionLost(),
        NotConnected("closed"),
        denied(AuthFailedError()),
        ZooKeeperFailed("?"),
        OSError(),
    ],
)
def test_client_side_error_does_not_confirm_session_is_alive(answer: object) -> None:
    assert not is_from_leader(answer)
