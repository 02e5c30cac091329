"""``zkfence check``: a health check of ZooKeeper and a store.

- ``_command``: options, the store check and the output.
- ``_finding``: the result of one check.
- ``_probe``: four-letter commands, and the diagnosis of network and TLS failures.
- ``_servers``: role, latency and settings of each server, and the quorum.
- ``_session_and_namespace``: session, namespace, permissions and clocks, as a worker sees them.
- ``_access``: nodes that are world-writable or more open than their namespace.
- ``_epochs``: the share of the epochs that is used, and the time left.
"""
