"""Operator tasks, used by the command line.

- ``_locks``: listing, evicting and deleting locks.
- ``_repair``: raising the epoch and adopting a namespace after a ZooKeeper restore.
- ``_retire``: deleting the marks of finished entities.
"""
