"""The lock protocol without I/O.

Each step is a generator that yields ZooKeeper operations (`Batch`, `WaitChanged`, …) and receives their results.
``zkfence._session`` has drivers for threads and asyncio, and the tests have a simulator. The design follows psycopg's
``generators.py`` and ``waiting.py``.

- ``_acquire``: the lock recipe and recovery from lost responses. ``_attempt``: the state of one contender.
- ``_queue``: the state machine of a waiter, which watches the contenders that block it until the lock is granted.
- ``_kinds``: the lock types and their compatibility. ``_ordering``: a sorted index of contenders.
- ``_semaphore``: slot assignment. ``_downgrade``: turning a writer into a reader.
- ``_release``: deleting the contender's node, and recording up to which number all contenders have left (the
  *watermark*).
- ``_namespace``: finding and creating a namespace. ``_epochs``: finding a lock's epoch, or opening a new one.
- ``_shared_epoch``: opening several locks in one epoch, so that clients need not compete to increment ``/epoch``.
- ``_first_contender``: creating a counter path together with its first contender.
- ``_cache``: the per-session cache of lock state. ``_seal``: the watch that invalidates it.
- ``_layout``: paths and data formats. ``_operations``: the requests and waits that a step can yield.
- ``_contenders``: listing holders and waiters. ``_lock_nodes``: inspecting many locks in batches.
- ``_eviction``: breaking a lock. ``_tidy``: removing unused locks. ``_repair``: raising epochs after a restore.
- ``_pipeline``: running independent steps in shared round trips.
- ``_floor``: the lowest epoch that a current or future grant can have, below which a store's marks can be deleted.
"""
