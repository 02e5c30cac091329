"""The lock protocol without I/O.

Each step of the protocol is a generator that yields what it wants from ZooKeeper (`Batch`, `WaitChanged`, …) and is
sent the answer. A driver runs it: ``zkfence._session`` has one for threads and one for tasks, and the tests have a
simulator. The idea is psycopg's (``generators.py`` and ``waiting.py``).

``_acquire`` is the recipe. ``_queue`` decides when it is a contender's turn, ``_kinds`` who blocks whom in a ``_line``,
``_semaphore`` which slot a permit gets. ``_epochs`` finds, opens and rolls a lock's counter path, ``_release`` removes
nodes for certain. ``_attempt`` is one contender while it lasts, ``_contenders`` lists them all. ``_layout`` has paths
and formats, ``_operations`` what a step may ask for. ``_cache`` is what a session knows between acquisitions, and
``_shared_epoch`` opens new locks when many clients do so concurrently.

The rest is for operators: ``_repair`` raises a namespace above a token, ``_eviction`` takes a lock away, ``_tidy``
removes what nobody uses; ``_lock_nodes`` looks at thousands of locks at once.
"""
