"""Receivers over HTTP.

``_gateway`` is the ASGI application that serves a store, and ``_receiver`` is its client, `HttpReceiver`. ``_wire``
maps requests, replies and errors to HTTP for both. ``_errors`` translates the client's connection errors.
``_lingering`` lets a proxy receive a response that the gateway sends before it has read the request's body.
``_endpoints`` provides stamp parsing, lease validation and error responses for other web services.
"""
