"""The whole-job benchmark: the stores and their jobs (``_stores``), and the worker process (``_worker``)."""
