"""One server: checked when a connection is new, and called by functions or by scripts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

from redis.exceptions import AskError, NoPermissionError, NoScriptError, ResponseError

from ._library import NAME, SCRIPTS, WITH_FLOORS, Script, load_functions
from ._settings import DurabilityOptions, Info, ask_info, check_durability, version
from ._wire import Answers, Ask, Steps, pack

_WAITAOF: Final = (7, 2)
_ATTEMPTS: Final = 7
_FUNCTIONS: Final = {action: (b"FCALL", f"{NAME}_{action}".encode()) for action in SCRIPTS}

# Sends a command that names a function or script, with the call's keys and arguments behind it; the call's answer comes
# first. The second argument: whether the server can wait for its replicas' append-only files.
Send: TypeAlias = Callable[[Sequence[bytes], bool], Steps[Answers]]


class Server:
    """What is known of whichever server stands behind one pool of connections."""

    def __init__(self, options: DurabilityOptions) -> None:
        self._options = options
        self._run_id: str | None = None
        self._has_functions: bool | None = None  # None: not yet known
        self._outdated = False  # the library may be one that ignores floors, and cannot be replaced
        self.waits_for_files = False

    def check(self, resource: str, *, anew: bool = False) -> Steps[None]:
        """Look at the settings, which may have changed, and load the functions where the server is another one than
        before, or ``anew`` says so.

        Raises `UnsafeStore`, and `StoreFailed` where it cannot have the functions.
        """
        info: Info = {}
        if self._options.durability != "asserted" or self._options.replicas:
            info = yield from ask_info()
            run_id = info.get("run_id")
            same = run_id is not None and run_id == self._run_id and not anew
            self._run_id = None  # until all of it is done
            # A master without a file of its own, which only durability="asserted" permits, refuses to wait for others'.
            self.waits_for_files = version(info) >= _WAITAOF and info.get("aof_enabled") != "0"
            if self._options.durability != "asserted":
                yield from check_durability(resource, info, self._options)
            if not same:
                self._has_functions = yield from load_functions(resource)
            self._run_id = run_id
        elif self._has_functions is None or anew:
            self._has_functions = yield from load_functions(resource)

    def call(
        self, resource: str, action: str, send: Send, *, checked: bool, script: Script | None, floors: bytes | None
    ) -> Steps[Answers]:
        """Call the function ``action``, or its script; the answers, of which the first is the call's.

        ``checked``: the server has just been checked. ``script``: a user's script to run instead. ``floors``: their
        key, if a library that ignores them could admit the request. Such a library is used only while there are none.
        """
        send_source, reloaded, answers = False, False, []
        for _ in range(_ATTEMPTS):
            functions = script is None and self._has_functions is not False
            outdated = self._outdated
            strict = functions and floors is not None and (not outdated or (yield from _may_exist(floors)))
            if strict:
                words = (b"FCALL", f"{NAME}_{action}{WITH_FLOORS}".encode())
            elif functions:
                words = _FUNCTIONS[action]
            else:
                code = script or SCRIPTS[action]
                words = (b"EVAL", code.source) if send_source else (b"EVALSHA", code.sha.encode())
            answers = yield from send(words, self.waits_for_files)
            answer = answers[0]
            if not isinstance(answer, ResponseError):
                return answers
            if functions and _may_not_call(answer):
                self._has_functions = False
            elif functions and "Function not found" in str(answer):
                yield from self._check_again(resource, checked)
                loaded = not reloaded and (yield from load_functions(resource, missing=True))
                self._outdated = strict and not loaded and not outdated
                self._has_functions = loaded or self._outdated
                checked = reloaded = True
            elif not functions and isinstance(answer, NoScriptError):
                yield from self._check_again(resource, checked)
                checked = send_source = True
            else:
                return answers
        return answers

    def _check_again(self, resource: str, checked: bool) -> Steps[None]:
        """The server was started anew or emptied, or is another one."""
        if not checked:
            yield from self.check(resource, anew=True)


def _may_exist(floors: bytes) -> Steps[bool]:
    [found] = yield Ask(pack(b"EXISTS", floors))
    return found != 0 and not isinstance(found, NoPermissionError | AskError)  # as load_floors in core.lua


def _may_not_call(answer: ResponseError) -> bool:
    """Whether FCALL itself is what the server does not know or permit: an older server, or a user's permissions."""
    text = str(answer).lower()
    return "fcall" in text and ("unknown command" in text or isinstance(answer, NoPermissionError))
