"""The public lock API. Each ``X_async`` module is the asyncio counterpart of ``X``, and ``X_base`` is shared by both.

- ``_lock``: exclusive locks, read-write locks and semaphores.
- ``_grant``: a held lock and its token. ``_grant_common`` is the part shared with etcd.
- ``_owner``: which request or task holds a blocking lock, if several share a thread.
- ``_lock_set``: acquiring multiple locks.
- ``_leadership``: leader election.
"""
