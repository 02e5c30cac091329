"""Implementation of `benchmarks.locks`.

Each lock implementation (`_contender`) has a group of workers (`_worker_group`) that read commands from stdin. A cell
is one group's measurement for one scenario (`_row`) in one round. `_table`, `_plot` and `_page` render the results.
"""
