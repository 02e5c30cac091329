"""The transfer program, on MariaDB."""

from ._transfer import jobs

__all__ = ["jobs"]
