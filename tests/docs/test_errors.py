"""Check that docs/errors.md lists exactly the public errors."""

from __future__ import annotations

import inspect
import re

import zkfence.etcd
import zkfence.testing
import zkfence.verify
import zkfence_receivers

from ..tools.pages import ROOT

ROOTS = {"ZkfenceError", "LockError", "ReceiverError", "Refused", "RetryableError"}  # described above the tables


def test_every_public_error_is_documented() -> None:
    public = {
        name
        for module in (zkfence, zkfence.etcd, zkfence_receivers, zkfence.testing, zkfence.verify)
        for name in module.__all__
        if inspect.isclass(error := getattr(module, name)) and issubclass(error, Exception)
    }
    rows = re.findall(r"^\| (`.*?) \|", (ROOT / "docs" / "errors.md").read_text(), re.MULTILINE)
    named = [name for row in rows for name in re.findall(r"`(\w+)`", row)]

    assert sorted(named) == sorted(public - ROOTS)
