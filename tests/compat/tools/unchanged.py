"""Remove the recorded files that repeat an earlier baseline, apart from random IDs and times."""

import json
import re
import sqlite3
from base64 import b64decode
from contextlib import closing
from pathlib import Path
from typing import Final

from .baselines import earlier

_RANDOM: Final = re.compile(
    r"""
    \b(?=\d*[a-f])[0-9a-f]{16,32}\b | [0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12} | 0x[0-9a-f]+  # IDs
    | ['"][0-9a-f]{64,}\\?['"]  # digests of data that contains IDs, but not those in paths
    | \d{4}-\d\d-\d\d[T ][\d:.]+ | \b0?1[7-9]\d{8}(\d{9}|\.\d+)\b | "(time|deadline)":\d+  # times
    | "pid":\ \d+ | "process":\ "worker-\d+" | snapshot-\d+  # the last is an inode number
    | "=.*process\ \d+\ on\ .*"  # a file store's lock file
    """,
    re.VERBOSE,
)
# A streamed file's record has a digest of its random version name. The samples in ``*.stored`` have whole records.
_STREAM_RECORD: Final = re.compile(r'("user\.zkfence": "\\u....).*')
_NODE_PATH_OR_DATA: Final = re.compile(rb'/(?:zkfence|apps)[!-~]*|\{"v":[ -~]*\}')
# Sessions, times and epochs differ in every recording of ZooKeeper. Format versions do not.
_NUMBER: Final = re.compile(r'(?<!"v":)\b(?:[0-9a-f]{32}|\d+)')


def remove_unchanged(release: Path) -> None:
    """A sample and the files that describe it share IDs, so they are removed together or not at all."""
    for path in release.glob("*.json"):
        if (before := earlier(path)) and before.read_bytes() == path.read_bytes():
            path.unlink()
    samples = [[path, path.with_suffix(".staged.json")] for path in release.glob("*.staged")]
    if not (release / "resources.json").exists():  # which has the digests that the comparison takes for IDs
        samples += [
            [path for path in release.glob(f"{dump.stem}.*") if ".staged" not in path.name]
            for dump in release.glob("*.stored")
        ]
    samples += [[path, path.with_suffix(".json")] for path in release.glob("zookeeper.snapshot")]
    samples += [[path] for path in (release / "etcd.json", release / "history/worker.jsonl") if path.exists()]
    for files in samples:
        if all((before := earlier(path)) and _form(before) == _form(path) for path in files):
            for path in files:
                path.unlink()
                if path.parent != release:
                    path.parent.rmdir()


def _form(path: Path) -> list[str]:
    """Return the file's lines without their random parts. They are sorted, because those parts affect the order."""
    if path.stem == "zookeeper":
        content = path.read_bytes()
        parts = _NODE_PATH_OR_DATA.findall(content) if path.suffix == ".snapshot" else content.splitlines()
        lines = [_NUMBER.sub("", part.decode()) for part in parts]
    elif path.suffix == ".staged":
        lines = _STREAM_RECORD.sub(r"\1", path.read_text()).splitlines()
    elif path.name == "sqlite.stored":
        with closing(sqlite3.connect(f"{path.as_uri()}?immutable=1", uri=True)) as database:
            lines = [*database.iterdump(), str(database.execute("PRAGMA user_version").fetchone())]
    elif path.name == "etcd.json":
        found = json.loads(path.read_text())
        lines = [str((b64decode(key), b64decode(value))) for key, value in found.pop("keys").items()]
        lines.append(json.dumps(found))
    else:
        lines = path.read_text().splitlines()
    return sorted(_RANDOM.sub("", line).rstrip(",") for line in lines)
