"""Datasets and retained versions, for file and object stores.

- ``_receiver``: the base class of these stores.
- ``_dataset``: a directory tree that one request commits. ``_manifest`` lists its files.
- ``_sweep``: decides which old versions can be removed.
"""
