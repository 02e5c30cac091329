"""The off switch and the error boundary of the process-wide ORM hooks.

The hooks use private names of the ORMs and run in code that has nothing to do with zkfence. So they record their first
failure instead of raising it, and the blocks that depend on them raise it later.
"""

from __future__ import annotations

import functools
import traceback
from collections.abc import Callable
from typing import Final, ParamSpec

from ..._shared._settings_text import boolean, variable
from ...words import ReceiverError

P = ParamSpec("P")
SWITCH: Final = "ZKFENCE_ORM_HOOKS"


@functools.cache
def enabled() -> bool:
    return boolean(variable(SWITCH) or True, SWITCH)


class Hooks:
    """The health of one ORM's hooks. A failure is permanent, because any object may have been recorded wrongly."""

    def __init__(self, orm: str) -> None:
        self._orm = orm
        self.failure: Exception | None = None

    def contained(self, hook: Callable[P, object]) -> Callable[P, None]:
        @functools.wraps(hook)
        def call(*arguments: P.args, **options: P.kwargs) -> None:
            try:
                hook(*arguments, **options)
            except (RecursionError, MemoryError, OSError):
                raise
            except Exception as error:
                if type(error).__module__.partition(".")[0] not in ("builtins", self._orm.lower()):
                    # A changed ORM causes built-in errors or its own. Any other error comes from a signal handler, such
                    # as Celery's time limit, and belongs to the program.
                    raise
                self.failure = self.failure or error

        return call

    def require(self, resource: str) -> None:
        if self.failure is not None:
            raise ReceiverError(
                resource,
                f"{resource!r}: zkfence cannot detect lost updates with this version of {self._orm} or of a library "
                f"that patches it ({self.failure!r}), so nothing was changed. Upgrade zkfence, or set {SWITCH}=off and "
                "load every object inside its block: see `zkfence docs orm`",
            ) from self.failure

    def explain(self, resource: str, error: BaseException) -> None:
        """Raise a clearer error if ``error`` means that an adapter has used a name that the ORM no longer has."""
        if isinstance(error, AttributeError):
            *_, (frame, _) = traceback.walk_tb(error.__traceback__)
            if frame.f_globals.get("__package__") == __package__:
                raise ReceiverError(
                    resource,
                    f"{resource!r}: zkfence does not support this version of {self._orm} ({error}), so the block was "
                    "rolled back. Upgrade zkfence, or call the SQL routine: see `zkfence docs sql-protocol`",
                ) from error


DJANGO: Final = Hooks("Django")
SQLALCHEMY: Final = Hooks("SQLAlchemy")
