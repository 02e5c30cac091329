"""Recognizing the failures that an outbox's ``send`` returns instead of raising them."""

import inspect
from collections import ChainMap, OrderedDict, UserDict, UserList, defaultdict, deque
from collections.abc import Mapping, MappingView
from concurrent.futures import Future, wait
from itertools import chain, starmap
from operator import is_
from types import AsyncGeneratorType, GeneratorType, MappingProxyType
from typing import Any, Final

# The fields in which AWS reports a failure despite status 200.
_AWS_FAILURES: Final = (
    *("FailedEntryCount", "FailedRecordCount", "FailedPutCount"),  # EventBridge, Kinesis, Firehose
    *("Failed", "FunctionError", "UnprocessedItems", "Errors"),  # SQS and SNS, Lambda, DynamoDB, S3's DeleteObjects
)
# Other subclasses of list and dict are a library's own objects, and iterating over one could send requests.
_COLLECTIONS: Final = (
    *(list, set, frozenset, deque, UserList),
    *(dict, frozendict, defaultdict, OrderedDict, ChainMap, UserDict, MappingProxyType),
)
# Not every iterator, because a library's response can be one, as urllib's is.
_LAZY: Final = (GeneratorType, AsyncGeneratorType, map, filter, zip, enumerate, chain, starmap)


def result_of(response: object, enclosing: tuple[int, ...] = ()) -> object:
    """Return the result of ``send``, waiting for futures. Raises if a call has failed or may not have finished.

    ``enclosing`` has the ids of the collections that contain ``response``, one of which may be ``response`` itself.
    """
    if isinstance(response, Future):
        return result_of(response.result(), enclosing)
    if hasattr(kind := type(response), "add_errback") and hasattr(kind, "get"):  # a future of kafka-python
        return kind.get(response, timeout=30)
    _reject_unfinished(response)
    _reject_failure(response)
    if (kind in _COLLECTIONS or isinstance(response, tuple | MappingView)) and id(response) not in enclosing:
        return _results_of(response, (*enclosing, id(response)))
    return response


def _results_of(collection: Any, enclosing: tuple[int, ...]) -> object:
    values = collection.values() if isinstance(collection, Mapping) else ()
    parts = [*values, *collection]  # keys too, as in {pool.submit(post, url): url}
    wait([each for each in parts if isinstance(each, Future)])  # a retry must not overlap the rest of this attempt
    results = [result_of(each, enclosing) for each in parts]
    if all(map(is_, results, parts, strict=True)):
        return collection
    return dict(zip(collection, results, strict=False)) if values else results


def _reject_unfinished(response: object) -> None:
    if inspect.iscoroutine(response):
        raise TypeError("send() returned an awaitable, so nothing was sent: wrap the call in asyncio.run()")
    if inspect.isawaitable(response) or hasattr(type(response), "add_errback"):  # its call may be in flight
        raise TypeError("send() returned an awaitable, so the outcome is unknown: wait for its result inside send()")
    if isinstance(response, _LAZY):
        raise TypeError("send() returned an iterator, whose calls may not have run: return a response, or a list")


def _reject_failure(response: object) -> None:
    if isinstance(response, dict) and "ResponseMetadata" in response and any(map(response.get, _AWS_FAILURES)):
        raise RuntimeError(f"send() returned a failure from AWS. If that is final, return it as text: {response}")
    for reply in response.values() if type(response) is dict else ():
        match reply:
            case (int(code), bytes()) if 400 <= code < 500:  # smtplib's result for a temporarily refused recipient
                raise RuntimeError(f"send() returned refused recipients. If that is final, return text: {response}")
    # Ignore properties, because one such as Celery's AsyncResult.status would send a query. A returned exception is the
    # documented way to report a permanent error.
    fields = {} if isinstance(response, BaseException) else getattr(response, "__dict__", {})
    status = fields.get("status_code", fields.get("status"))
    if isinstance(status, int) and 300 <= status < 600:
        raise RuntimeError(f"send() returned HTTP status {status}. If that is final, return the response's text")
