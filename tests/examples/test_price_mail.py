"""Tests for examples/price_mail.py, using a fake SMTP server."""

import socketserver
import threading
from typing import ClassVar

import pytest

import zkfence
from examples.price_mail import send, set_price
from zkfence_receivers import Outbox, PostgresReceiver


class MailServer(socketserver.StreamRequestHandler):
    """A minimal SMTP handler that accepts and records every message."""

    mails: ClassVar[list[str]] = []

    def handle(self) -> None:
        self.wfile.write(b"220\r\n")
        for line in self.rfile:
            command = line[:4].upper()
            self.wfile.write({b"DATA": b"354\r\n", b"QUIT": b"221\r\n"}.get(command, b"250\r\n"))
            if command == b"DATA":
                self.mails.append(b"".join(iter(self.rfile.readline, b".\r\n")).decode())
                self.wfile.write(b"250\r\n")


def test_committed_change_is_mailed(zk: zkfence.Client, database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    leadership = zkfence.Leadership(zkfence.FencedLock(zk, "outbox"))

    def send_one(entry: object) -> None:
        leadership.stop()
        send(entry)

    with socketserver.TCPServer(("127.0.0.1", 0), MailServer) as server, PostgresReceiver(database) as store:
        monkeypatch.setenv("SMTP_SERVER", "{}:{}".format(*server.server_address))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        set_price(zk, store, 7, 90)
        Outbox(store).relay(leadership, send_one)
        server.shutdown()
    [mail] = MailServer.mails
    assert "Item 7 costs 90 now." in mail
