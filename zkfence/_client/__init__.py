"""The client that `zkfence.connect` returns: a KazooClient with a faster I/O loop and a bounded shutdown time.

- ``_client``: the client class, shutdown, fork handling and the redaction of secrets in logs.
- ``_connection``: the loop that sends requests, reads responses and pings the server.
- ``_hosts``: parsing the connection string.
- ``_server_search``: server selection, failover and connect timeouts.
- ``_handler``: waking the loop and running callbacks.
- ``_result``: waiting for one response.
- ``_socket``: connecting with a timeout, and buffering.
- ``_tls``: loading certificates. ``_credentials``: reloading certificates and secret files for each connection.
- ``_kerberos``: recognizing local Kerberos failures.
- ``_outage``: logging while disconnected, and abandoning a session.
- ``_session_timeout``: the timeout that the servers granted.
- ``_containers``: container nodes in transactions.
- ``_internals``: access to private kazoo attributes, which also works with a plain KazooClient.
"""

import kazoo

# pip only warns if a later installation replaces kazoo, and overriding a renamed private method would fail silently.
if not kazoo.__version__.startswith("2.11."):
    raise ImportError(f"zkfence cannot use kazoo {kazoo.__version__}: pip install 'kazoo>=2.11,<2.12'")
