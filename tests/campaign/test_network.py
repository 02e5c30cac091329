"""Tests for packet loss rules and their cleanup, in a private network namespace."""

import subprocess
import sys

import pytest

from campaign import _namespace

PACKET_LOSS_SCRIPT = """
import os
import socket
from campaign._namespace import bring_up_loopback
from campaign._network import can_lose_packets, cut_off, drop_packets

def connects():
    try:
        socket.create_connection(server.getsockname(), 0.5).close()
    except TimeoutError:
        return False
    return True

bring_up_loopback()
if can_lose_packets():
    server = socket.create_server(("127.0.0.1", 0))
    port = server.getsockname()[1]
    print(connects())
    with drop_packets(f"tcp dport {port}"):
        print(connects())
    with cut_off(61_001, [port], open_port=1):
        print(connects())
    with cut_off(61_001, [port], open_port=port):
        print(connects())
    os.setgid(61_001)
    with cut_off(61_001, [1], open_port=1):
        print(connects())
    print(connects())
"""


def test_packets_are_dropped_only_during_fault() -> None:
    if not _namespace.can_create():
        pytest.skip("needs root and a private network namespace")
    result = subprocess.run(
        [*_namespace.UNSHARE, sys.executable, "-c", PACKET_LOSS_SCRIPT], capture_output=True, text=True, check=True
    )
    if not result.stdout:
        pytest.skip("needs nftables")
    assert result.stdout.split() == ["True", "False", "False", "True", "False", "True"]
