"""Distinguishes a failure of some code from the exception of a signal handler that interrupted it.

Copying or comparing a value runs the application's code, which can raise any exception. So can a signal handler, such
as that of Celery's soft time limit. The exception's class therefore does not show its origin, but its traceback does.
"""

from __future__ import annotations

import inspect
import itertools
import signal
import traceback
from types import FrameType
from typing import Final


def raised_by_signal_handler(error: BaseException) -> bool:
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(_is_signal_handler(frame, caller) for caller, frame in itertools.pairwise(frames))


def _is_signal_handler(frame: FrameType, caller: FrameType) -> bool:
    # Python passes the interrupted frame to a handler. That identifies any kind of callable, even one that has
    # uninstalled itself.
    code, variables = frame.f_code, dict(frame.f_locals)
    starred = (each for each in variables.values() if type(each) is tuple)
    if any(each is caller for each in itertools.chain(variables.values(), *starred)):
        return True
    # A handler may have deleted its unused arguments. Only then search the installed handlers, which is slow.
    arguments = code.co_varnames[: code.co_argcount + bool(code.co_flags & inspect.CO_VARARGS)]
    installed = (getattr(signal.getsignal(number), "__code__", None) for number in signal.Signals)
    return any(name not in variables for name in arguments) and code in installed


class _IgnoreFailure:
    """Like ``contextlib.suppress(Exception)``, except that a signal handler's exception reaches the program."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, Exception) and not raised_by_signal_handler(error)


ignore_failure: Final = _IgnoreFailure()
