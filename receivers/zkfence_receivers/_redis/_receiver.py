"""RedisReceiver: the contract on a Redis or Valkey server."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal, TypeVar

import redis
from redis.cluster import RedisCluster
from redis.exceptions import RedisError

from .._receiver import Handle, Receiver, Reply, Request, Reset
from ..words import Action, Claimant, Mark, OutcomeUnknown, ReceiverError, Stamp, Stamps, check_name
from ._connections import ClusterConnections, Connections
from ._keys import AllowedKeys, check_prefix, further_key
from ._pipelines._pipeline import DEFAULT_UNDO_LIMIT, Pipeline
from ._pipelines._recorder import Encoder, encoder_of
from ._protocol import CheckServer, CheckSpelling, Exchange, Perform, PutReset, ReadMark, ReadSize
from ._scripts import Scripts, Source
from ._settings import Durability, DurabilityOptions

T = TypeVar("T")


class RedisReceiver(Receiver):
    """Keeps marks and data in a Redis or Valkey server (6.2 or newer); a function on the server judges and changes.

    ::

        store = RedisReceiver(redis.Redis("redis.example", socket_timeout=5.0))
        with lock as grant:
            report = store.claim("report-7", grant)

    ``client`` is a ``redis.Redis`` for the master, of a Sentinel's ``master_for`` too, or a
    ``redis.cluster.RedisCluster``, with any settings; it stays yours to close. One
    receiver for each client does: threads may share it. Its retry policy is followed: a request
    that is sent again is applied once (a change without ``op`` is not sent again). Without a ``socket_timeout`` a
    server that hangs makes you wait for ever.

    The function comes from the library ``zkfence_1``, which is loaded where it is missing or older (Redis 7, Valkey);
    an older server, or a user who may not load it, has scripts instead.

    ``prefix`` begins every key. A resource's mark is the string ``<prefix>:{<encoded name>}:mark``, its data the string
    ``<prefix>:{<encoded name>}:data``, which others may read. Neither ever expires. A data key that holds something
    else than a string is never overwritten: `StoreFailed`.

    ``durability="verify"``: over every new connection, the server is asked whether it keeps what it acknowledges:
    ``appendonly yes``, ``appendfsync always``, ``no-appendfsync-on-rewrite no``, a ``maxmemory-policy`` that spares
    keys without an expiry, and that it is a master. (A setting that is changed later is noticed by the next new
    connection, and by `check`.) Where one is known to be otherwise, every request raises `UnsafeStore`, which says how
    to mend it. Where one cannot be found out (a managed service without CONFIG), the receiver works, warns with
    `UnverifiedStore`, and `durability` says so.
    ``durability="asserted"``: you know better, and none of this is asked.

    ``replicas``: after each claim and change, wait until so many replicas have it, for at most ``replicas_timeout``
    seconds (``WAITAOF``, in their append-only files, on Redis 7.2 and Valkey; ``WAIT``, in their memory, before, and
    where the master has no such file); `OutcomeUnknown` where they do not confirm it: it is done on the master, and a
    failover may lose it. Set the client's ``socket_timeout`` above it. It makes a lost mark unlikely, and not
    impossible: a failover may choose a replica that has not confirmed, unless ``replicas`` is all of them. A master
    with more connected replicas than ``replicas`` causes an `UnverifiedStore` warning, unless durability is asserted.

    Guaranteed by the server's settings, not by this class: that marks survive. Not guaranteed: anything about those
    who write the keys past the function, and acknowledged marks over a failover to a replica (replication is
    asynchronous).

    Nothing is sent when it is made: errors come with the first request. Those of redis-py never come out:
    `StoreFailed` where nothing was changed, `OutcomeUnknown` where that is not certain. A write or deletion is only
    refused where no earlier copy of it can have been applied.
    """

    def __init__(
        self,
        client: redis.Redis | RedisCluster,
        *,
        prefix: str = "zkfence",
        durability: Literal["verify", "asserted"] = "verify",
        replicas: int = 0,
        replicas_timeout: float = 1.0,
    ) -> None:
        if not isinstance(client, redis.Redis | RedisCluster):
            kind = f"{type(client).__module__}.{type(client).__qualname__}"
            raise TypeError(f"a redis.Redis or redis.cluster.RedisCluster is needed, not {kind}")
        self._options = DurabilityOptions.of(durability, replicas, replicas_timeout)
        self._prefix = check_prefix(prefix)
        self._client = client
        self._connections: Connections | ClusterConnections = (
            ClusterConnections(client, self._options)
            if isinstance(client, RedisCluster)
            else Connections(client.connection_pool, self._options)
        )

    @property
    def durability(self) -> Durability:
        """What is known of the server's settings: ``"verified"``, ``"unverified"`` (before the first request, or where
        they cannot be found out) or ``"asserted"`` by you."""
        return self._options.durability

    @property
    def prefix(self) -> str:
        """What every key begins with."""
        return self._prefix

    def check(self) -> Durability:
        """Ask the server, or every master of the cluster, for its settings now, as the first request would, and return
        `durability`.

        Raises `UnsafeStore` where a setting is known to be wrong, `StoreFailed` where a server cannot be reached.
        """
        check = CheckServer()
        try:
            for master in self._connections.masters():
                master.carry_out(check)
        except (RedisError, ReceiverError) as error:
            check.fail(error)
        return self.durability

    def claim(self, resource: str, grant: Claimant | Stamp) -> RedisHandle:
        return self._handle(resource, self._take(Action.CLAIM, resource, grant))

    def adopt(self, resource: str, grant: Claimant | Stamp) -> RedisHandle:
        return self._handle(resource, self._take(Action.ADOPT, resource, grant))

    def mark(self, resource: str) -> Mark | None:
        return self._carry_out(ReadMark(self._prefix, check_name(resource, "resource")))

    def size(self, resource: str) -> int | None:
        return self._carry_out(ReadSize(self._prefix, check_name(resource, "resource")))

    def perform(self, request: Request) -> Reply:
        if isinstance(self._connections, ClusterConnections) and (check := CheckSpelling.before(self._prefix, request)):
            self._carry_out(check)
        return self._carry_out(Perform(self._options, self._prefix, request))

    def put_reset(self, reset: Reset) -> None:
        """As in the contract. The record is appended to the list ``<prefix>:{<encoded name>}:resets``."""
        self._carry_out(PutReset(self._options, self._prefix, reset))

    def _handle(self, resource: str, stamps: Stamps) -> RedisHandle:
        allowed = AllowedKeys(self._prefix, resource, one_slot=isinstance(self._client, RedisCluster))
        return RedisHandle(self, resource, stamps, allowed, encoder_of(self._client))

    def _carry_out(self, exchange: Exchange[T]) -> T:
        try:
            return self._connections.carry_out(exchange)
        except (RedisError, ReceiverError) as error:
            exchange.fail(error)


class RedisHandle(Handle):
    """A claimed resource in Redis."""

    def __init__(
        self, receiver: RedisReceiver, resource: str, stamps: Stamps, territory: AllowedKeys, encoder: Encoder
    ) -> None:
        super().__init__(receiver, resource, stamps)
        self._prefix = receiver.prefix
        self._allowed = territory
        self._encoder = encoder
        self._scripts = Scripts(stamps, territory, encoder)

    def key(self, name: str) -> str:
        """The name of a further key of the resource, in the slot of its mark: ``<prefix>:{<resource>}:key:<name>``,
        both names encoded. Nothing is sent.
        """
        return further_key(self._prefix, self.resource, name)

    def pipeline(self, *, undo_limit: int = DEFAULT_UNDO_LIMIT) -> Pipeline:
        """A block of redis-py's own commands, carried out all together or not at all, under one check of the mark.

        ::

            with handle.pipeline() as pipe:
                pipe.set(handle.key("body"), body)
                pipe.hincrby(handle.key("stats"), "writes", 1)
            body_set, writes = pipe.results

        Nothing is sent before the block ends, and an exception discards it. On a cluster every key has to be in the
        slot of the resource's mark, as those of `key` are, and its own data; elsewhere any key will do that no other
        mark guards. Those who change it past the pipeline are not stopped.

        Raises `StoreFailed` where a command fails, which it names: those before it are undone. ``undo_limit``: bytes
        that the server may have to keep for that; a pipeline that needs more is refused whole. More in ``help(pipe)``.
        """
        return Pipeline(self._receiver._perform_told, self._stamps, self._allowed, self._encoder, undo_limit)

    def run_script(
        self, script: Source, keys: Iterable[Any] = (), args: Iterable[Any] = (), *, retry: OutcomeUnknown | None = None
    ) -> Any:
        """Run a Lua script atomically with the token check, and return its result.

        ::

            left = handle.run_script("return redis.call('DECRBY', KEYS[1], ARGV[1])", ["stock"], [3])

        If the token is rejected, or `StoreFailed` is raised, the script did not start. If the script raises or returns
        an error, ``redis.ResponseError`` is raised and its earlier writes remain: Redis does not roll back scripts.
        The mark is written first, so ``SCRIPT KILL`` cannot stop the script and the ``no-writes`` flag is rejected.

        :param script: the source, as for ``EVAL``, or the result of redis-py's ``register_script``. It must not access
            marks or call ``SELECT``, ``SWAPDB``, ``FLUSHDB`` or ``FLUSHALL``.
        :param keys: the script's ``KEYS``. The same keys are allowed as in a `pipeline`. Undeclared keys are not
            checked for belonging to another resource.
        :param args: the script's ``ARGV``.
        :param retry: the `OutcomeUnknown` that this handle raised for the same script, keys and arguments. The script
            runs only if the first attempt did not; otherwise its stored result or error is reported, or
            `AlreadyApplied` if the result exceeded about 250 bytes. If the retry is rejected, for example with
            `OutOfOrder` after a later change, the outcome of the first attempt remains unknown.
        """
        request = self._scripts.prepare(script, keys, args, retry)
        with self._stamps.turn:
            reply = self._receiver._perform_told(request())
        return self._scripts.result(reply)
