"""Distinguishes a failure of some code from the exception of a signal handler that interrupted it.

Copying or comparing a value runs the application's code, which can raise any exception. So can a signal handler, such
as that of Celery's soft time limit. The exception's class therefore does not show its origin, but its traceback does.
"""

import itertools
import signal
import traceback
from types import FrameType
from typing import Final


def raised_by_signal_handler(error: BaseException) -> bool:
    # Python passes the interrupted frame to a handler. That identifies any kind of callable, even one that has
    # uninstalled itself. A handler that deletes or reassigns its arguments is identified by its code instead.
    installed = [getattr(signal.getsignal(number), "__code__", None) for number in signal.Signals]
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(frame.f_code in installed or _was_passed(frame, caller) for caller, frame in itertools.pairwise(frames))


def _was_passed(frame: FrameType, argument: object) -> bool:
    variables = list(frame.f_locals.values())
    starred = (each for each in variables if type(each) is tuple)
    return any(each is argument for each in itertools.chain(variables, *starred))


class _IgnoreFailure:
    """Like ``contextlib.suppress(Exception)``, except that a signal handler's exception reaches the program."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, Exception) and not raised_by_signal_handler(error)


ignore_failure: Final = _IgnoreFailure()
