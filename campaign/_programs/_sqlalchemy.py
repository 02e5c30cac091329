"""Workload that reuses one SQLAlchemy session for all jobs, without a rollback after a rejection."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import psycopg
from sqlalchemy import BigInteger, create_engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from ._context import Context


class Base(DeclarativeBase):
    pass


class Counter(Base):
    __tablename__ = "counters"
    program: Mapped[str] = mapped_column(primary_key=True)
    value: Mapped[int]


class Entry(Base):
    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)
    program: Mapped[str]
    job: Mapped[str]
    token: Mapped[int] = mapped_column(BigInteger)
    total: Mapped[int | None]


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    engine = create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(context.options.stores["postgres"]))
    counter: Counter | None = None  # stays in the session's identity map while the other worker changes its row

    def job() -> None:
        nonlocal counter
        with lock as grant:
            handle, name = store.claim(context.program, grant), context.new_job()
            try:
                with context.journal.attempt(name, grant.token):
                    entry = Entry(program=context.program, job=name, token=int(grant.token))
                    session.add(entry)
                    context.slow_work(grant.token)
                    with handle.transaction(session):
                        counter = session.get_one(Counter, context.program)
                        counter.value += 1
                        entry.total = counter.value
                        context.slow_work(grant.token)
            except DBAPIError:
                session.rollback()

    with context.lock() as lock, context.postgres() as store, Session(engine, expire_on_commit=False) as session:
        yield job
