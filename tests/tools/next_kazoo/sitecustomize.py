"""With this directory on PYTHONPATH, every process sees an unknown kazoo version and uses the fallback loop."""

import kazoo

kazoo.__version__ = "2.99.0"
