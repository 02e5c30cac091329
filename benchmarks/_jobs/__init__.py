"""The whole-job benchmark: the jobs (``_stores``, ``_orms``), their names (``_catalogue``), the worker process
(``_worker``), the workers of one side (``_side``), and the comparison of the sides (``_comparison``).
"""
