"""Packet loss in the campaign's private network namespace, using nftables."""

import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager


def can_lose_packets() -> bool:
    try:
        with drop_packets("tcp dport 1 numgen random mod 100 < 30"), cut_off(0, [1], 1):
            return True
    except FileNotFoundError, subprocess.CalledProcessError:
        return False


@contextmanager
def drop_packets(*expressions: str) -> Iterator[None]:
    """Drop packets that match any of the nftables expressions. Only one such context may be active at a time."""
    with _table("lost", _input_chain(f"{each} drop" for each in expressions)):
        yield


@contextmanager
def cut_off(group: int, ports: Iterable[int], open_port: int | None = None) -> Iterator[None]:
    """Isolate the processes with group ID ``group``, which listen on ``ports``. Only ``open_port`` stays open."""
    open_rules = [] if open_port is None else [f"tcp sport {open_port} accept", f"tcp dport {open_port} accept"]
    listening = ", ".join(map(str, ports))
    # nftables can match the group ID only on outgoing packets, so record their source ports in a set.
    with _table(
        "cut_off",
        f"set ports {{ type inet_service; size 65535; flags dynamic; elements = {{ {listening} }}; }}",
        f"chain leaving {{ type filter hook output priority 0; meta skgid {group} update @ports {{ tcp sport }}; }}",
        _input_chain([*open_rules, "tcp sport @ports drop", "tcp dport @ports drop"]),
    ):
        yield


def _input_chain(rules: Iterable[str]) -> str:
    return f"chain arriving {{ type filter hook input priority 0; {'; '.join(rules)}; }}"


@contextmanager
def _table(name: str, *parts: str) -> Iterator[None]:
    _nft("\n".join([f"table inet {name} {{", *parts, "}"])).check_returncode()
    try:
        yield
    finally:
        _nft(f"delete table inet {name}").check_returncode()


def _nft(commands: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["nft", "-f", "-"], input=commands, capture_output=True, text=True, check=False)
