"""The machines' network: a bridge without a route to anywhere else, and a name server without reverse lookups."""

import re
import socket
import threading
from contextlib import suppress

from .commands import shell

NETWORK = "10.1.2.0/24"
BRIDGE = "bridge0"
BRIDGE_ADDRESS = "10.1.2.254"


def address_of(number):
    return f"10.1.2.{number}"


def name_of(number):
    return f"host{number}.shop.test"


def start_network():
    assert not shell("ip link show up"), "this must run in a new network namespace; use `make test-booted`"
    # Without a fixed MAC address, the bridge would change its own whenever a machine leaves.
    shell(f"""ip link set lo up
        ip link add {BRIDGE} address 02:00:00:00:00:01 up type bridge
        ip address add {BRIDGE_ADDRESS}/24 dev {BRIDGE}""")
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((BRIDGE_ADDRESS, 53))
    threading.Thread(target=_serve_names, args=[server], daemon=True).start()


def _serve_names(server):
    while True:
        query, client = server.recvfrom(512)
        with suppress(OSError):  # the machine was unplugged
            server.sendto(_response(query), client)


def _response(query):
    """Resolve the machines' names to IPv4 addresses, and nothing else. RFC 1035 defines the format."""
    question = query[12 : query.index(0, 12) + 5]
    known, answer = re.match(rb"\x05host(\d)\x04shop\x04test\0", question), b""
    if known and question.endswith(b"\0\1\0\1"):  # type A, class IN
        answer = bytes.fromhex("c00c 0001 0001 0000003c 0004") + socket.inet_aton(address_of(int(known[1])))
    header = bytes([0x85, 0x80 if known else 0x83, 0, 1, 0, bool(answer), 0, 0, 0, 0])  # 0x83 is NXDOMAIN
    return query[:2] + header + question + answer
