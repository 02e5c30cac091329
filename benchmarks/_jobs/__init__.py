"""The whole-job benchmark: the jobs (``_stores``, ``_orms``), their names (``_catalogue``) and the worker process."""
