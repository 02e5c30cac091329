"""The implementation of `benchmarks.receivers`.

A pair is one store with and without its receiver. The clients of each side run in worker processes (`_worker`) that
read commands from standard input. The coordinator (`_run`) sleeps during measurements.
"""
