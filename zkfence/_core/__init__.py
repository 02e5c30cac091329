"""The lock protocol without I/O.

Each step is a generator that yields ZooKeeper operations (`Batch`, `WaitChanged`, …) and receives their results.
``zkfence._session`` has drivers for threads and asyncio, and the tests have a simulator. The design follows psycopg's
``generators.py`` and ``waiting.py``.

- ``_acquire``: the lock recipe and recovery from lost responses. ``_attempt``: the state of one contender.
- ``_queue``: the state machine of a waiter, including watches and handoffs.
- ``_kinds``: the lock types and their compatibility. ``_ordering``: a sorted index of contenders.
- ``_semaphore``: slot assignment. ``_downgrade``: turning a writer into a reader.
- ``_release``: deleting the contender's node and writing the watermark.
- ``_namespace``: finding and creating a namespace. ``_epochs``: finding a lock's epoch, or opening a new one.
- ``_shared_epoch``: opening locks concurrently without contention on the epoch node.
- ``_first_contender``: creating a counter path together with its first contender.
- ``_cache``: the per-session cache of lock state. ``_seal``: the watch that invalidates it.
- ``_layout``: paths and data formats. ``_operations``: the requests and waits that a step can yield.
- ``_contenders``: listing holders and waiters. ``_lock_nodes``: inspecting many locks in batches.
- ``_eviction``: breaking a lock. ``_tidy``: removing unused locks. ``_repair``: raising epochs after a restore.
- ``_pipeline``: running independent steps in shared round trips.
- ``_floor``: the lowest epoch that a grant can still have, for retiring marks.
"""
