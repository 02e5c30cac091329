"""The stores of `benchmarks.listing`."""
