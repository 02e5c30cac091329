"""Store URLs, for programs and the command line.

``_parse`` splits a URL into the kind of store, its address and validated options. ``_open`` creates the client and the
receiver. ``_redis`` derives the settings for a Redis server, a cluster or Sentinel, from which ``_redis_client``
creates the client. ``_check`` runs the health check.
"""
