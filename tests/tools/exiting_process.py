"""Simulates a process or thread that exits during a scan of /proc. The real race is too rare to test."""

import builtins
import errno
import io
import os


def fail_below(directory, patch):
    """Make every access below ``directory`` fail with ESRCH, as Linux can. ``patch`` is a function like ``setattr``."""

    def wrap(original):
        def access(*arguments, **options):
            if arguments and str(arguments[0]).startswith(directory):
                raise ProcessLookupError(errno.ESRCH, "No such process", str(arguments[0]))
            return original(*arguments, **options)

        return access

    for module, names in {os: ["stat", "lstat", "listdir", "scandir"], io: ["open"], builtins: ["open"]}.items():
        for name in names:
            patch(module, name, wrap(getattr(module, name)))
