"""The fault-injection campaign: run workers on real locks and stores, inject faults and check the recorded history.

See docs/internals/campaign.md. ``python -m campaign`` builds an `_environment` of servers, stores and `_workers`, which
run ``worker`` or one of the `_programs` with their `_worker_options`. The `_nemesis` injects `_faults`, and
`_final_checks` run last. ``report`` computes `_metrics` from the history, prints `_tables` and writes a page (`_html`)
with plots (`_timeline`, `_recovery_plot`). ``bounds`` injects one fault at a time, using `_bounds_servers` and a
``holder``.
"""
