"""The parts of `benchmarks.orders`: a `_worker` process, the `_shop` that it works in, and the measured `_growth`."""
