"""Settings: which of the server's are refused, and how long anybody waits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from .._shared._durations import Duration, seconds
from ..words import UnsafeStore

# The names that are there, as not every server has them all.
VARIABLES: Final = """
SHOW VARIABLES
WHERE Variable_name IN ('idle_transaction_timeout', 'transaction_read_only', 'wsrep_on', 'hostname', 'port')"""
_OFF: Final = ("0", "OFF")
_PACKET: Final = "@@max_allowed_packet"
_OVERHEAD: Final = 64 * 1024  # bytes of a statement beside the data


@dataclass(slots=True)
class Settings:
    """``lock_timeout`` and ``idle_timeout`` in whole seconds, as the server has them. The server's own settings are
    looked at whenever a mark is locked: who loads a lot of data likes to switch them off for a while.

    ``variables`` is the server's last answer to `VARIABLES`, and ``database`` where the receiver's tables are, quoted.
    """

    lock_timeout: int
    idle_timeout: int
    verify: bool
    variables: dict[str, str] = field(default_factory=dict)
    database: str = ""

    @classmethod
    def of(cls, lock_timeout: Duration, idle_timeout: Duration, durability: str) -> Settings:
        """Raises ValueError."""
        lock_timeout, idle_timeout = seconds(lock_timeout, "lock_timeout"), seconds(idle_timeout, "idle_timeout")
        if durability not in ("verify", "asserted"):
            raise ValueError(f"durability must be 'verify' or 'asserted', got {durability!r}")
        if not (lock_timeout.is_integer() and idle_timeout.is_integer()) or not 1 <= idle_timeout < lock_timeout:
            raise ValueError(
                f"idle_timeout ({idle_timeout:g} s) and lock_timeout ({lock_timeout:g} s) must be positive whole "
                "seconds, and lock_timeout must be longer, so that a claim can outlast a stalled transaction"
            )
        return cls(int(lock_timeout), int(idle_timeout), durability == "verify")

    def for_session(self, *, for_users: bool) -> dict[str, int]:
        """What to set. It ends a session that stands still, whatever it is in the middle of: MySQL knows no limit that
        is for transactions alone."""
        idle = "idle_transaction_timeout" if "idle_transaction_timeout" in self.variables else "wait_timeout"
        read_only = "transaction_read_only" if "transaction_read_only" in self.variables else "tx_read_only"
        chosen = {
            "innodb_lock_wait_timeout": self.lock_timeout,
            "lock_wait_timeout": self.lock_timeout,  # for whole tables
            idle: self.idle_timeout,
            "net_read_timeout": self.idle_timeout,
            "net_write_timeout": self.idle_timeout,
            read_only: int(for_users),
            "completion_type": 0,  # with CHAIN, a COMMIT would start a writable transaction that is never committed
        }
        if for_users and self.needs_named_lock:
            chosen["wait_timeout"] = self.idle_timeout  # a stalled block may hold that lock outside a transaction
        if self.is_galera:
            chosen["wsrep_sync_wait"] = 1  # this node of a Galera cluster may lag behind the last one
        return chosen

    @property
    def is_galera(self) -> bool:
        """Row locks are per node there: a write aborts the transactions that hold its row on other nodes."""
        return self.variables.get("wsrep_on") == "ON"

    @property
    def needs_named_lock(self) -> bool:
        """Whether blocks also hold a named lock, which outlasts their transaction. BEGIN, AND CHAIN or a deadlock can
        unlock the mark's row and leave the connection writable. Galera has no named locks."""
        return not self.is_galera

    @property
    def has_compound_statements(self) -> bool:
        """Only MariaDB runs ``BEGIN NOT ATOMIC … END``. Galera may abort a statement at any point, and its commits cost
        more than the round trips, so it gets plain statements."""
        return "idle_transaction_timeout" in self.variables and not self.is_galera

    @property
    def names(self) -> tuple[str, ...]:
        """What the statements of `_tables` have in the place of ``{0}``, ``{1}`` and ``{2}``."""
        return self.database, self.columns, self.condition

    def render(self, statement: str, *values: bytes | str | int) -> str:
        """Fill in a statement of `_tables`, faster than a driver does. Strings are inserted as SQL, without quoting."""
        literals = [f"X'{each.hex()}'" if isinstance(each, bytes) else each for each in values]
        return _with_names(statement, self.names) % tuple(literals)

    @property
    def columns(self) -> str:
        """To be selected, for `judge`."""
        if not self.verify:
            return _PACKET
        return (
            f"{_PACKET}, @@innodb_flush_log_at_trx_commit, @@log_bin, @@sync_binlog, @@innodb_doublewrite, @@read_only"
        )

    @property
    def condition(self) -> str:
        """What `judge` requires, in SQL."""
        if not self.verify:
            return "TRUE"
        return (
            "@@innodb_flush_log_at_trx_commit IN (1, 3) AND (@@sync_binlog = 1 OR NOT @@log_bin) AND NOT @@read_only "
            "AND CONCAT(@@innodb_doublewrite) NOT IN ('0', 'OFF', 'DETECT_ONLY')"
        )

    def judge(self, resource: str, row: Sequence[object]) -> int:
        """How many bytes of data the server takes. Raises `UnsafeStore` where it does not keep what it acknowledges."""
        packet, *rest = map(text_of, row)
        if self.verify and (problems := _problems(*rest)):
            raise UnsafeStore(
                resource,
                f"this server is not durable or not usable, and nothing was changed: {'; '.join(problems)}. If the "
                'server is durable by other means, pass durability="asserted" to MySQLReceiver, or --asserted on the '
                "command line",
            )
        return (int(packet) - _OVERHEAD) // 2  # each byte is sent as two digits


@lru_cache
def _with_names(statement: str, names: tuple[str, ...]) -> str:
    return statement.format(*names)


def set_session(values: Mapping[str, object]) -> str:
    """The statement that does it."""
    return "SET SESSION " + ", ".join(f"{name} = {value}" for name, value in values.items())


def text_of(value: object) -> str:
    """Text or a number, whatever the user's connections make of it."""
    return value.decode() if isinstance(value, bytes) else str(value)


def _problems(flush: str, log_bin: str, sync_binlog: str, doublewrite: str, read_only: str) -> list[str]:
    problems = []
    if flush not in ("1", "3"):
        problems.append(
            f"innodb_flush_log_at_trx_commit is {flush}: a power failure can lose the last second of commits. Run SET "
            "GLOBAL innodb_flush_log_at_trx_commit = 1, and also set it in my.cnf"
        )
    if log_bin not in _OFF and sync_binlog != "1":
        problems.append(
            f"sync_binlog is {sync_binlog}: after a power failure, commits that are missing from the binary log are "
            "rolled back. Run SET GLOBAL sync_binlog = 1, and also set it in my.cnf"
        )
    if doublewrite.upper() in (*_OFF, "DETECT_ONLY"):
        problems.append(
            f"innodb_doublewrite is {doublewrite}: a crash during a write can corrupt data, unless the storage writes "
            "pages atomically, as ZFS does. Set innodb_doublewrite = ON in my.cnf"
        )
    if read_only not in _OFF:
        problems.append("it is read_only and may be a replica. Connect to the primary")
    return problems
