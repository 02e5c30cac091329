"""The conformance tests, grouped by topic.

- ``_suite`` combines the groups, ``_base`` provides their fixtures, and ``_bench`` wraps the store under test.
- ``_claims`` tests a single holder, ``_holders`` competing holders, and ``_readers`` read locks.
- ``_request_order`` tests duplicate, late and failed requests, and ``_invalid_input`` invalid input.
- ``_admission`` compares the receiver with `admit`, and ``_races`` runs concurrent clients.
- ``_durability`` tests crashes, format versions and resets.
- ``_staging`` tests streams, snapshots and datasets, and ``_listing`` the listing of resources.
"""

from ._suite import ReceiverConformance

__all__ = ["ReceiverConformance"]
