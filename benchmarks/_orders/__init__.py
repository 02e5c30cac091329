"""Implementation of `benchmarks.orders`."""
