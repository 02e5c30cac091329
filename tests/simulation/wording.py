"""Formatting of operations and responses for the trace."""

from __future__ import annotations

from typing import Any

from zkfence._core import _operations as core

from .zookeeper import Entry


def say(thing: Any) -> str:
    """Format an operation or a response as one short line."""
    match thing:
        case core.Batch(operations) | core.Multi(operations):
            said = ", ".join(map(say, operations))
            return f"[{said}]" if isinstance(thing, core.Multi) else said
        case core.Replies(_, results):
            return ", ".join(map(say, results))
        case core.Get(path, watch):
            return f"{'watch' if watch else 'get'} {path}"
        case core.Create(path, data, contender):
            return f"create {path}{'…' if contender else ''} {data.decode()}".rstrip()
        case core.SetData(path, data, version):
            return f"set {path} {data.decode()} if {version}"
        case core.Exists(path) | core.Children(path) | core.Delete(path) | core.Check(path) | core.Sync(path):
            return f"{type(thing).__name__.lower()} {path}"
        case core.Node(data, stat):
            return f"{data.decode() or 'nothing'} ({say(stat)})"
        case core.Listing(names, stat):
            return f"{list(names)} ({say(stat)})"
        case core.Created(path, stat):
            return f"{path} ({say(stat)})"
        case core.Deleted(path):
            return f"deleted {path}"
        case Entry():
            return f"since {thing.czxid}, version {thing.version}, {thing.numChildren} children"
        case core.Failure():
            return type(thing).__name__
        case set():
            return f"told of {sorted(map(say, thing))}"
        case None:
            return "done"
    return str(thing)
