"""Sending an email only if a change commits, by adding it to an outbox in the same transaction."""

import os
import smtplib
from email.message import EmailMessage

import zkfence
from zkfence_receivers import Outbox, OutboxEntry, PostgresReceiver, open_receiver


def set_price(zk: zkfence.Client, store: PostgresReceiver, item: int, price: int) -> None:
    with zkfence.FencedLock(zk, "prices") as grant, store.transaction("prices", grant) as connection:
        connection.execute("UPDATE prices SET price = %s WHERE item = %s", [price, item])
        Outbox(store).add(connection, "prices", f"Item {item} costs {price} now.".encode())


def send(entry: OutboxEntry) -> None:
    mail = EmailMessage()
    mail["Message-ID"] = f"<{entry.key}@shop.example>"  # stable across retries, so duplicates can be detected
    mail["From"], mail["To"], mail["Subject"] = "shop@shop.example", "ann@shop.example", "A new price"
    mail.set_content(entry.body.decode())
    with smtplib.SMTP(os.environ["SMTP_SERVER"], timeout=30) as server:
        server.send_message(mail)


if __name__ == "__main__":
    with (
        zkfence.exit_on_signals(interrupt=False) as stopping,  # finish sending the current email before exiting
        zkfence.connect() as zk,
        open_receiver(os.environ["DATABASE_URL"], PostgresReceiver) as store,
    ):
        set_price(zk, store, item=7, price=90)
        # Run the relay in a separate process on any number of machines. Only the leader sends.
        Outbox(store).relay(zkfence.Leadership(zkfence.FencedLock(zk, "outbox"), until=stopping), send)
