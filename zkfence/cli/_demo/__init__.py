"""``zkfence demo``: a demonstration of fencing with real processes and servers.

- ``_command``: options and exit status.
- ``_acts``: the scenarios.
- ``_environment``: starts the servers. ``_store`` gives fenced and direct access to the data.
- ``_worker``: controls a worker process, which runs ``_worker_main``.
- ``_runner``: drives two workers and records the events and verdicts defined in ``_events``.
- ``_timeline``: renders the events in the terminal.
- ``_interruption``: defers signals until cleanup is safe.
"""
