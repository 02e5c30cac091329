"""A bookkeeping service for any web server. ``POST /STORE/BOOK/ENTRY/OUTCOME`` books an entry, or fails halfway."""

import asyncio
import functools
import os
import time

import zkfence
from zkfence_receivers import FileReceiver, PostgresReceiver

database = PostgresReceiver(os.environ["DSN"], schema=os.environ["SCHEMA"])
database.migrate()
files = FileReceiver(os.environ["JOURNALS"])
# Start-up work leaves a connection and lock files open, which forked workers inherit.
with zkfence.connect() as setup:
    for name in os.environ["BOOKS"].split():
        with zkfence.FencedLock(setup, name) as grant:
            files.claim(name, grant)

connect = functools.cache(zkfence.connect)  # first called in a request, after the fork


class Declined(Exception):
    pass


def pay(outcome):
    time.sleep(0.02)  # a call to another service, during which other requests commit
    if outcome == "declined":
        raise Declined


def book_in_postgres(book, entry, outcome, grant):
    with database.transaction(book, grant) as connection:
        [debit] = connection.execute("SELECT debit FROM books WHERE name = %s", [book]).fetchone()
        connection.execute("UPDATE books SET debit = %s WHERE name = %s", [[*debit, entry], book])
        pay(outcome)
        connection.execute("UPDATE books SET credit = credit || %s::integer WHERE name = %s", [entry, book])


def book_in_files(book, entry, outcome, grant):
    journal = files.claim(book, grant)
    earlier = journal.read() or b""
    with journal.open("wb") as file:
        file.write(earlier + b"%d " % entry)
        pay(outcome)
        file.write(b"%d\n" % entry)


def respond(path):
    store, book, entry, outcome = path.split("/")[1:]
    try:
        with zkfence.FencedLock(connect(), book).acquire(timeout=100) as grant:
            {"postgres": book_in_postgres, "files": book_in_files}[store](book, int(entry), outcome, grant)
    except Declined:
        return f"declined {os.getpid()}".encode()
    return f"booked {os.getpid()}".encode()


def application(environ, start_response):
    body = respond(environ["PATH_INFO"])
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


async def asgi(scope, receive, send):
    body = await asyncio.to_thread(respond, scope["path"])
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})
