"""The client behind `zkfence.connect`: kazoo's, with a faster connection loop and a bounded shutdown time.

- ``_client``: the client class, shutdown, fork handling and the redaction of secrets in logs.
- ``_connection``: the loop that sends requests, reads responses and pings the server.
- ``_hosts``: parsing the connection string.
- ``_server_search``: which server is tried next, and for how long.
- ``_handler``: waking the loop and running callbacks.
- ``_result``: waiting for one response.
- ``_socket``: connecting with a timeout, and buffering.
- ``_tls``: loading certificates. ``_credentials``: reloading them, and secret files, for each connection.
- ``_outage``: logging while disconnected, and abandoning a session.
- ``_session_timeout``: the timeout that the servers granted.
- ``_containers``: container nodes in transactions.
- ``_internals``: the private kazoo attributes that sessions need, also from a plain client.
- ``_compat``: checks that the installed kazoo has all those that this package relies on.
"""

from ._compat import check_kazoo

check_kazoo()  # before any module imports a private name
