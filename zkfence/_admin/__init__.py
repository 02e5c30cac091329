"""Operator tasks, used by the command line.

- ``_locks``: listing, evicting and deleting locks.
- ``_repair``: raising the epoch and adopting a namespace after a ZooKeeper restore.
- ``_highest_tokens``: finding the tokens in a store that such a repair must exceed.
- ``_retire``: deleting the marks of finished entities.
"""
