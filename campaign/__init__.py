"""The fault-injection campaign: run workers on real locks and stores, inject faults and check the recorded history.

See docs/internals/campaign.md. ``python -m campaign`` starts the servers, stores and workers (`_environment`). Each
worker runs ``worker`` or one of the `_programs`. `_nemesis` injects the `_faults`, and `_final_checks` runs last.
``report`` computes `_metrics` from the history, prints `_tables` and writes an HTML report with plots (`_html`).
``bounds`` is a separate program that measures failover times, injecting one fault at a time.
"""
