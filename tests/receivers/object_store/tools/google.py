"""Fake Google Cloud Storage server, based on the XML API documentation and limited to the calls that obstore makes.

The available emulators ignore preconditions on the XML API. Tests with this fake verify the receiver's requests and
response handling, not the behavior of the real service.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

from obstore.store import GCSStore

DATE = "Tue, 22 Dec 2026 12:00:00 GMT"
ETAG = '"all objects have this one"'  # a constant ETag, so that only the generation identifies a version

Interceptor = Callable[["Request"], int | None]


class FakeGcs(ThreadingHTTPServer):
    """Fake Google Cloud Storage server.

    ``interceptor`` is called for each request. It returns an HTTP status to send instead of handling the request, or
    ``None`` to handle it. It can set `Request.drop_response` to simulate a lost response.

    With ``is_public``, the first read of an object is cached, unless it was stored with ``Cache-Control: no-store``.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.objects: dict[str, tuple[bytes, int]] = {}
        self.is_public = False
        self.cache: dict[str, tuple[bytes, int]] = {}
        self.cache_control: dict[str, str] = {}
        self.attributes: dict[str, dict[str, str]] = {}
        self.generation = 1000
        self.lock = threading.Lock()
        self.interceptor: Interceptor = lambda request: None

    def store(self, bucket: str = "bucket", **retries: Any) -> GCSStore:
        return google_store(self.server_port, bucket, **retries)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors, which occur when a client disconnects."""


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # avoid a 40 ms delay between the headers and the body
    server: FakeGcs
    drop_response = False

    def log_message(self, *arguments: Any) -> None:
        pass

    def do_PUT(self) -> None:
        data = self.rfile.read(int(self.headers["Content-Length"]))
        if self.should_handle():
            with self.server.lock:
                current = self.server.objects.get(self.key, (b"", 0))[1]
                if self.headers.get("x-goog-if-generation-match", str(current)) != str(current):
                    return self.respond(412)
                self.server.generation += 1
                self.server.objects[self.key] = data, self.server.generation
                self.server.cache_control[self.key] = self.headers.get("Cache-Control", "")
                self.server.attributes[self.key] = {
                    name: value
                    for name, value in self.headers.items()
                    if name.lower().startswith(("x-goog-meta-", "content-type", "content-encoding"))
                }
            self.respond(200, generation=self.server.generation)
        return None

    def do_GET(self) -> None:
        if self.should_handle():
            if self.key == "":
                query = parse_qs(urlsplit(self.path).query)
                return self.list(query.get("prefix", [""])[0], has_delimiter="delimiter" in query)
            data, generation = self.server.objects.get(self.key, (b"", 0))
            if generation and self.server.is_public and self.server.cache_control[self.key] != "no-store":
                data, generation = self.server.cache.setdefault(self.key, (data, generation))
            if generation and "Range" in self.headers:
                first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
                part = f"bytes {first}-{last}/{len(data)}"
                return self.respond(206, data[first : last + 1], generation=generation, part=part)
            self.respond(200 if generation else 404, data, generation=generation)
        return None

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_DELETE(self) -> None:
        if self.should_handle():
            self.respond(204 if self.server.objects.pop(self.key, None) else 404)

    def list(self, prefix: str, *, has_delimiter: bool) -> None:
        objects = {
            key[len(prefix) :]: data for key, (data, _) in [*self.server.objects.items()] if key.startswith(prefix)
        }
        directories = {name.partition("/")[0] for name in objects if has_delimiter and "/" in name}
        found = "".join(
            f"<Contents><Key>{escape(prefix + name)}</Key><Size>{len(data)}</Size><ETag>{escape(ETAG)}</ETag>"
            "<LastModified>2026-12-22T12:00:00.000Z</LastModified></Contents>"
            for name, data in sorted(objects.items())
            if not (has_delimiter and "/" in name)
        )
        for name in sorted(directories):
            found += f"<CommonPrefixes><Prefix>{escape(prefix + name)}/</Prefix></CommonPrefixes>"
        self.respond(200, f"<ListBucketResult>{found}</ListBucketResult>".encode())

    @property
    def key(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix("/bucket").removeprefix("/")

    def should_handle(self) -> bool:
        status = self.server.interceptor(self)
        if not unquote(self.path).startswith("/bucket"):
            status = 404
        if status is not None:
            self.respond(status, b"<Error><Code>NoSuchBucket</Code></Error>" if status == 404 else b"")
        return status is None

    def respond(self, status: int, data: bytes = b"", *, generation: int = 0, part: str = "") -> None:
        if self.drop_response:
            self.close_connection = True
            return
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        if part:
            self.send_header("Content-Range", part)
        if generation and self.command != "PUT":
            for name, value in self.server.attributes.get(self.key, {}).items():
                self.send_header(name, value)
        self.send_header("ETag", ETAG)
        self.send_header("Last-Modified", DATE)
        self.send_header("x-goog-generation", str(generation))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)


def google_store(port: int, bucket: str = "bucket", **retries: Any) -> GCSStore:
    """Return a store for the fake server. Writes ignore `skip_signature`, so a dummy token prevents credential
    lookup.
    """
    return GCSStore(
        bucket,
        bearer_token="local",
        base_url=f"http://127.0.0.1:{port}",
        client_options={"allow_http": True},
        retry_config={"max_retries": 0, **retries},
    )


@contextmanager
def google() -> Iterator[FakeGcs]:
    with FakeGcs() as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
