import os

from sqlalchemy import URL, ForeignKey, create_engine, make_url
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from zkfence_receivers import PostgresReceiver, open_receiver

DATABASE_URL = os.environ["DATABASE_URL"]


def url_for(driver: str) -> URL:
    return make_url(DATABASE_URL).set(drivername=f"postgresql+{driver}")


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str]  # open, then paying, then paid or declined
    cents: Mapped[int]


class Item(Base):
    __tablename__ = "items"
    order_id: Mapped[int] = mapped_column(ForeignKey(Order.id), primary_key=True)
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


if __name__ == "__main__":
    Base.metadata.create_all(create_engine(url_for("psycopg")))
    with open_receiver(DATABASE_URL, PostgresReceiver) as store:
        store.migrate()
        store.protect("orders", resource="order-{id}")
        store.protect("items", resource="order-{order_id}")
