"""The money transfer workload, run against MariaDB."""

from ._transfer import jobs

__all__ = ["jobs"]
