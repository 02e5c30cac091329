"""Benchmarks that compare implementations within one run and print ratios. See docs/internals/benchmarks.md."""
