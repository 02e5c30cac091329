"""Injects two bugs into `FileReceiver` in every process that has this directory on PYTHONPATH.

The store accepts stale requests for report-2, and acknowledges but drops worker B's write to report-3b.
"""

from dataclasses import replace

from zkfence_receivers import FileReceiver
from zkfence_receivers._request import Reply, Request
from zkfence_receivers.words import Action

_original_perform = FileReceiver.perform


def _broken_perform(self: FileReceiver, request: Request) -> Reply:
    mark, stamp = self.mark(request.resource), request.stamp
    if mark is not None and request.resource == "report-2" and stamp.token < mark.token:
        stamp = replace(stamp, token=mark.token, holder=mark.holder, op=mark.op + 1)
    if mark is not None and request.resource == "report-3b" and request.action is Action.WRITE:
        a_wrote_before = mark.written is not None
        if a_wrote_before and stamp.token == mark.token > mark.written:
            return Reply()
    return _original_perform(self, replace(request, stamp=stamp))


FileReceiver.perform = _broken_perform
