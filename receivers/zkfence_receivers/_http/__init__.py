"""Receivers over HTTP.

``_gateway`` is the ASGI application that serves a store, and ``_receiver`` is its client, `HttpReceiver`. ``_wire``
maps requests, replies and errors to HTTP for both. ``_errors`` translates the client's connection errors.
``_lingering`` delays closing a connection whose upload was rejected early, so that the sender receives the rejection.
``_endpoints`` provides stamp parsing, lease validation and error responses for other web services.
"""
