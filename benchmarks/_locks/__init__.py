"""The parts of `benchmarks.locks`.

Each `_contender` has a `_team` of workers that take commands on standard input. A cell is what one team did in one
`_row` and one round of the `_run`. The `_results` become a `_table`, a `_plot` and a `_page`.
"""
