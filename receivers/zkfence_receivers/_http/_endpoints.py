"""What the endpoints of a web service need: who calls, and the answer to a refused call."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from ..words import Claimant, InvalidStamp, LeaseOver, Stamp, StampedClaimant, StoreFailed
from ._wire import PROBLEM, refusal_headers, refusal_problem

if TYPE_CHECKING:
    from django.http import HttpRequest, HttpResponse
    from starlette.requests import Request
    from starlette.responses import Response


def caller(headers: Mapping[str, str], *, is_current: Callable[[Stamp], bool] | None = None) -> Claimant:
    """Who claims, in a call with these headers: ``store.claim("report-7", caller(request.headers))``.

    Call it once per request. The stamp's number goes to the first change that succeeds, so the endpoint may retry a
    failed change, and a retried call changes nothing a second time (unless its stamp has no number). Several changes
    in one call are not atomic: make them in one ``transaction()``.

    ``is_current``: asked first whether the worker still has its lock, ``functools.partial(zkfence.is_current, zk)``. It
    may take up to twice the session timeout: from an event loop, call this with `asyncio.to_thread`.

    Raises `InvalidStamp` and `InvalidToken`; with ``is_current`` also `LeaseOver`, and `StoreFailed` where it fails.
    """
    stamp = Stamp.from_headers(headers)
    check_lease(is_current, stamp)
    return StampedClaimant(stamp, of_call=True)


def check_lease(is_current: Callable[[Stamp], bool] | None, stamp: Stamp, resource: str = "") -> None:
    """Raise `LeaseOver` where the sender of ``stamp`` has lost its lock, and `StoreFailed` where nobody can tell."""
    if is_current is None:
        return
    try:
        current = is_current(stamp)
        if not isinstance(current, bool):  # a coroutine would let everybody through
            raise TypeError(f"is_current returns True or False, and is no async function; here {current!r}")
    except InvalidStamp:
        raise
    except Exception as error:
        what = f"nobody can tell whether the sender still has lock {stamp.lock!r}, and nothing was changed"
        raise StoreFailed(resource, f"{what}. Try again later ({type(error).__name__}: {error})") from error
    if not current:
        raise LeaseOver(resource, stamp, None)


async def answer_refusal(request: Request, error: Exception) -> Response:
    """For Starlette and FastAPI::

        app.add_exception_handler(ZkfenceError, answer_refusal)

    Other errors, those of locks among them, go on to the framework.
    """
    from starlette.responses import JSONResponse

    problem = refusal_problem(error, request.headers)
    if problem is None:
        raise error
    status = problem["status"]
    return JSONResponse(problem, status, refusal_headers(status), media_type=PROBLEM)


class RefusalMiddleware:
    """For Django: ``MIDDLEWARE = [..., "zkfence_receivers.endpoints.RefusalMiddleware"]``."""

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        from asgiref.sync import iscoroutinefunction, markcoroutinefunction

        self._get_response = get_response
        if iscoroutinefunction(get_response):
            markcoroutinefunction(self)  # then Django awaits what it returns

    def __call__(self, request: HttpRequest) -> Any:
        return self._get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Django asks it for what a view has raised."""
        from django.http import JsonResponse

        problem = refusal_problem(error, request.headers)
        if problem is None:
            return None
        status = problem["status"]
        return JsonResponse(problem, status=status, headers=refusal_headers(status), content_type=PROBLEM)
