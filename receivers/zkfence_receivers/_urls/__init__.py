"""Store URLs, for programs and the command line.

``_parse`` splits a URL into the kind of store, its address and validated options. ``_open`` creates the client and the
receiver. ``_redis`` creates the client for a Redis server, a cluster or Sentinel. ``_check`` runs the health check.
"""
