"""Import this module first to keep the real host name and user name out of recorded data."""

import getpass
import socket

socket.gethostname = lambda: "worker-1.example"
getpass.getuser = lambda: "operator"
