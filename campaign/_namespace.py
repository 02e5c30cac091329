"""Private mount and network namespaces that isolate the campaign from the host. Requires root on Linux."""

import fcntl
import os
import socket
import struct
import subprocess
import sys
from typing import Final

UNSHARE: Final = ("unshare", "--mount", "--net", "--propagation", "private")
_VARIABLE: Final = "ZKFENCE_CAMPAIGN_NAMESPACE"
_SIOCSIFFLAGS: Final = 0x8914
_IFF_UP: Final = 1


def is_private() -> bool:
    return _VARIABLE in os.environ


def can_create() -> bool:
    if sys.platform != "linux" or os.geteuid() != 0:
        return False
    return subprocess.run([*UNSHARE, sys.executable, "-m", __name__], capture_output=True, check=False).returncode == 0


def enter() -> None:
    """Re-execute the campaign in new namespaces, if possible."""
    if is_private():
        bring_up_loopback()
    elif can_create():
        command = [*UNSHARE, sys.executable, "-m", "campaign", *sys.argv[1:]]
        os.execvpe(command[0], command, {**os.environ, _VARIABLE: "yes"})  # noqa: S606


def bring_up_loopback() -> None:
    """Bring up the loopback interface, which is down in a new network namespace."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", _IFF_UP))


if __name__ == "__main__":  # run by can_create() as a probe
    bring_up_loopback()
