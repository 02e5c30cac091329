"""The file objects behind `Handle.open` and `Snapshot.open`."""

from __future__ import annotations

import codecs
import io
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import IO, Any, Final, NoReturn

from ._staged import StagedStream

_BUFFER: Final = 2**18


@dataclass(frozen=True, slots=True)
class OpenOptions:
    """The arguments of ``open()``, validated before the store is contacted."""

    mode: str
    encoding: str | None
    errors: str | None
    newline: str | None

    def __post_init__(self) -> None:
        if self.mode not in ("r", "rt", "rb", "w", "wt", "wb"):
            raise ValueError(
                f"mode must be 'r', 'rb', 'w' or 'wb', got {self.mode!r}. To append or update, read the current "
                "version and write a new one"
            )
        if "b" in self.mode and (self.encoding, self.errors, self.newline) != (None, None, None):
            raise ValueError("binary mode does not take encoding, errors or newline")
        self.wrap(io.BytesIO()).close()  # rejects an unknown encoding or newline

    def wrap(self, file: IO[bytes]) -> IO[Any]:
        if "b" in self.mode:
            return file
        # Not the locale's encoding: the reader is usually on another machine.
        encoding = self.encoding or "utf-8"
        if file.seekable() or (codec := codecs.lookup(encoding).name) not in ("utf-16", "utf-32"):
            return io.TextIOWrapper(file, encoding, self.errors, self.newline)
        text = io.TextIOWrapper(file, f"{codec}-le", self.errors, self.newline)
        text.write("\N{BYTE ORDER MARK}")  # TextIOWrapper omits it unless the file is seekable
        return text


class WriteBlock(io.IOBase):
    """A context manager that yields the file, and rejects being used as the file itself.

    ``close()`` cannot be the commit, because wrappers and the garbage collector also call it after a failure. So data
    written outside a ``with`` block would be dropped silently.
    """

    def __init__(self, block: AbstractContextManager[IO[Any]]) -> None:
        self._block = block

    def __enter__(self) -> Any:
        return self._block.__enter__()

    def __exit__(self, *exception: Any) -> None:
        self._block.__exit__(*exception)

    def write(self, *_: object) -> NoReturn:
        raise ValueError(
            "a stream is committed at the end of its with block: use `with handle.open(mode) as file:` and write to "
            "`file`. Nothing was changed"
        )

    writable = write


@contextmanager
def writing(staged: StagedStream, options: OpenOptions, check_grant: Callable[[], None]) -> Iterator[IO[Any]]:
    """Yield a file. Exits cleanly only if everything written to it has reached ``staged``."""
    sink = _Sink(staged, check_grant)
    file = options.wrap(io.BufferedWriter(sink, _BUFFER))
    try:
        yield file
        file.close()
    except Exception:
        if sink.failure is None:
            raise
    finally:
        sink.close()  # after an error, this drops the buffered data
    if sink.failure is not None:  # a library may have swallowed it, or converted it to another type
        raise sink.failure


class _Sink(io.RawIOBase):
    """Has neither ``name`` nor ``fileno()``, which pandas and polars would use to bypass `write`."""

    mode = "wb"

    def __init__(self, staged: StagedStream, check_grant: Callable[[], None]) -> None:
        self._staged = staged
        self._check_grant = check_grant
        self._position = 0
        self._pid = os.getpid()
        self.failure: BaseException | None = None

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def write(self, data: Any) -> int:
        if self.failure is not None:
            raise self.failure
        try:
            if self.closed or self._pid != os.getpid():
                raise ValueError("a stream can only be written inside its with block, by the process that opened it")
            self._check_grant()
            view = memoryview(data).cast("B")
            self._staged.write(view)
            self._position += len(view)
            return len(view)
        except BaseException as error:
            self.failure = error
            raise
