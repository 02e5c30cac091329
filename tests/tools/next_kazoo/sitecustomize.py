"""Fake an unknown kazoo version in every process with this directory on PYTHONPATH, to force the fallback loop."""

import kazoo

kazoo.__version__ = "2.99.0"
