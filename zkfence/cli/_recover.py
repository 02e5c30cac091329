"""``zkfence receiver recover``: puts back the extended attributes that a copy of a file store has lost."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import typer

from zkfence_receivers import FileReceiver, Mark, ReceiverError, ZkfenceError
from zkfence_receivers._files._names import FileNames
from zkfence_receivers._shared._escapes import escaped

from .._admin._repair import read_namespace_id
from .._config._settings import Config
from .._connect import Client
from .._locks._lock import FencedLock
from ._options import Json, Yes
from ._output import Output, confirm, fail
from ._stores import StoreAdapter
from ._zookeeper import with_config, zookeeper

_LOCK_TIMEOUT: Final = 10.0  # seconds; the workers are stopped, so every lock should be free


@with_config
def recover(store: StoreAdapter, config: Config, yes: Yes = False, as_json: Json = False) -> None:
    """Recover a file store that was copied or restored without its extended attributes. Stop the workers first.

    Each file that has lost its attribute is adopted under a new grant of its lock, so pass the workers' ZooKeeper
    settings. Marks, folders and datasets are kept. It is safe to interrupt and to repeat.

    Exit status: 0 on success, 1 if any resource could not be recovered, 2 for invalid arguments.
    """
    if store.url.kind != "file":
        fail("Only file stores use extended attributes, so this store has nothing to recover.")
    output, adopted, failed = Output(as_json), [], {}
    output.echo("Every file that has a mark but no matching attribute will be accepted with its current content.")
    output.echo("Make sure that the workers are stopped, and that the backup is complete.")
    confirm(yes)
    store.url.options["_recovering"] = True
    with zookeeper(config) as client, store.open(unchecked=True) as (receiver, where):
        assert isinstance(receiver, FileReceiver)
        namespace_id, names = read_namespace_id(client, config.namespace), sorted(receiver._marked_names())
        for name in names:
            try:
                if found := receiver._prepare_adoption(name):
                    _adopt(receiver, client, namespace_id, *found)
                    adopted.append(found[0])
                    output.echo(f"adopted {found[0]!r}")
            except ZkfenceError as error:
                failed[name] = str(error)
                typer.echo(escaped(f"{type(error).__name__}: {error}"), err=True)
    output.print_json({"where": where, "resources": len(names), "adopted": adopted, "failed": failed})
    output.echo(f"{where}: resources checked: {len(names):,}, files adopted: {len(adopted):,}")
    if failed:
        fail(f"Resources that were not recovered: {len(failed):,}. Fix the errors above and run it again.")


def _adopt(receiver: FileReceiver, client: Client, namespace_id: str | None, resource: str, mark: Mark) -> None:
    """Acquire the resource's lock, and adopt its file under the new token.

    The mark's own token cannot be reused: the lost attribute recorded that token's last op, without which a request
    that was already applied could be applied again.
    """
    owner, _, lock = mark.lock.partition("/")
    if owner != namespace_id:  # check first, because acquiring a lock would create a namespace in a wrong ensemble
        raise ReceiverError(
            resource,
            f"{resource!r} belongs to the lock {mark.lock!r} of another namespace. Pass its --zk and --namespace. For "
            "a lock on etcd, acquire it and call adopt()",
        )
    path = Path(receiver._path, FileNames.of(resource).data)
    mode = path.stat().st_mode
    try:
        # A temporary lock leaves no nodes behind for a per-entity name, and does not change an existing lock.
        with FencedLock(client, lock, temporary=True).acquire(timeout=_LOCK_TIMEOUT) as grant:
            receiver.adopt(resource, grant)
    finally:  # also after Ctrl-C, because the next run skips a file that has been adopted
        path.chmod(mode)  # adoption copies the file, and this receiver does not know the workers' file_mode
