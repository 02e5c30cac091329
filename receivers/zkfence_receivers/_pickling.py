"""An error that says what to do if a receiver cannot be pickled."""

import io
import pickle
from collections.abc import Callable
from types import FunctionType
from typing import Any, NoReturn, SupportsIndex


class ExplainsPickling:
    """Replaces an error such as "cannot pickle '_thread.lock' object".

    Some receivers can be pickled, such as those on obstore, so a trial decides. `copy.copy` works for all of them.
    """

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        reduced = super().__reduce_ex__(protocol)
        if type(self).__module__.partition(".")[0] not in ("zkfence", "zkfence_receivers"):
            return reduced  # the application's pickler may handle more of a custom receiver than the trial does
        try:
            _Trial(io.BytesIO(), pickle.HIGHEST_PROTOCOL).dump(reduced)
        except Exception:  # each library refuses with its own class, and none of them may break copy.copy()
            # copy.copy() calls this method too, but it only passes the arguments on, whereas pickle visits them.
            return _create, (_Refusal(), *reduced[:2]), *reduced[2:]
        return reduced


class _Trial(pickle.Pickler):
    def persistent_id(self, value: object) -> int | None:
        """Omit code, which cloudpickle and `copy.deepcopy` accept, and receivers, which have their own trial."""
        return 0 if isinstance(value, FunctionType | type | ExplainsPickling) else None


class _Refusal:
    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "this receiver cannot be pickled, because its connections and locks belong to one process. Open a receiver "
            "in each process, for example in a pool's initializer=, and send it grant.delegate() to claim with. See "
            "`zkfence docs delegates`"
        )


def _create(_: _Refusal, create: Callable[..., object], arguments: tuple[object, ...]) -> object:
    return create(*arguments)
