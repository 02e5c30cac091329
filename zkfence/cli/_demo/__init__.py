"""``zkfence demo``: a demonstration of fencing with real processes and servers.

- ``_command``: options and exit status.
- ``_acts``: the scenarios.
- ``_stage``: starts the servers. ``_store`` gives fenced and direct access to the data.
- ``_worker``: controls a worker process, which runs ``_program``.
- ``_scene``: drives two workers and records the events and verdicts defined in ``_events``.
- ``_screen``: renders the timeline.
- ``_interruption``: defers signals until cleanup is safe.
"""
