"""The values of custom fields, whose own code runs when zkfence copies or compares them."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import functools
import signal

import pytest
from django.db import models
from sqlalchemy import Integer, TypeDecorator
from sqlalchemy.orm import DeclarativeBase, mapped_column

from zkfence_receivers import ReceiverError
from zkfence_receivers._sql._orm._hooks import DJANGO, SQLALCHEMY

from .tools.databases import Postgres
from .tools.orms import Django, SyncSession, only
from .tools.programs import only as default_driver


class WrappedField(models.Field):
    """Loads a number as a sequence that starts with it. Each test sets ``wrap``."""

    wrap = None

    def from_db_value(self, value, *_):
        return WrappedField.wrap(value)

    def get_db_prep_value(self, value, *_, **__):
        return value[0]


class Wrapped(models.Model):
    id = models.IntegerField(primary_key=True)
    value = WrappedField()

    class Meta:
        app_label = "orm"
        db_table = "things"


class WrappedType(TypeDecorator):
    impl, cache_ok = Integer, True

    def process_result_value(self, value, _):
        return WrappedField.wrap(value)

    def process_bind_param(self, value, _):
        return value[0]


class Base(DeclarativeBase):
    pass


class MappedWrapped(Base):
    __tablename__ = "things"
    id = mapped_column(Integer, primary_key=True)
    value = mapped_column(WrappedType)


@pytest.fixture
def load(orm, monkeypatch):
    def load(wrap):
        monkeypatch.setattr(WrappedField, "wrap", wrap)
        return Wrapped.objects.using(orm.alias).get() if isinstance(orm, Django) else orm.session.get(MappedWrapped, 1)

    for hooks in (DJANGO, SQLALCHEMY):
        monkeypatch.setattr(hooks, "failure", None)  # a failure is permanent, so restore this after the test
    return load


class LibraryError(Exception):
    pass


def fail(*_):
    raise LibraryError


class Items(list):
    pass


class Choices(list):
    def resolve_expression(self, *_, **__):
        return models.Value(self[0])


class Uncopyable(list):
    __reduce_ex__ = fail


class Incomparable(list):
    __eq__, __hash__ = fail, None


class Progress:
    """Has no ``__eq__``. The set's members collide, so every copy swaps them."""

    def __init__(self):
        self.seen = {7, 15}


class Unloadable(Progress):
    __setstate__ = fail


VALUES = {
    "set in a tuple": lambda number: (number, Progress()),
    "set in a list subclass": lambda number: Items([number, Progress()]),
    "list with resolve_expression": lambda number: Choices([number]),
    "cannot be copied": lambda number: Uncopyable([number]),
    "cannot be compared": lambda number: Incomparable([number]),
    "cannot be unpickled": lambda number: (number, Unloadable()),
}


@only(Django, on=Postgres)
@pytest.mark.parametrize("wrap", VALUES.values(), ids=VALUES)
def test_only_a_changed_row_is_a_conflict(db, orm, load, wrap):
    thing, outdated = load(wrap), load(wrap)
    with orm.block(orm.claim(7)):
        thing.value = wrap(5)
        thing.save()
    with pytest.raises(ReceiverError, match=r"loaded \(value\)"), orm.block(orm.claim(8)):
        outdated.save()
    assert db.things == {1: 5}


@default_driver(SyncSession, on=Postgres)
def test_sqlalchemy_saves_a_value_that_cannot_be_copied(db, orm, load):
    thing = load(VALUES["cannot be copied"])
    with orm.block(orm.claim()):
        thing.value = Uncopyable([5])
    assert db.things == {1: 5}


def send_signal(*_):
    signal.raise_signal(signal.SIGUSR1)


class InterruptedCopy(list):
    __reduce_ex__ = send_signal


class InterruptedComparison(list):
    __eq__, __hash__ = send_signal, None


def uninstalls_itself(number, frame):
    signal.signal(number, signal.SIG_IGN)
    raise RuntimeError("time limit")


def walks_the_stack(number, frame):
    while frame:
        frame = frame.f_back
    raise TypeError("time limit")


@pytest.fixture(
    params=[
        (functools.partial(fail), LibraryError),
        (uninstalls_itself, RuntimeError),
        (walks_the_stack, TypeError),
    ],
    ids=["partial", "uninstalled", "reassigned argument"],
)
def time_limit(request):
    """Install a signal handler, and return the class of its exception."""
    handler, error = request.param
    previous = signal.signal(signal.SIGUSR1, handler)
    yield error
    signal.signal(signal.SIGUSR1, previous)


@only(Django, on=Postgres)
@pytest.mark.parametrize("container", [list, Items])
def test_signal_handlers_exception_ends_a_django_query(db, orm, load, time_limit, container):
    with pytest.raises(time_limit):
        load(lambda number: container([number, InterruptedCopy()]))
    with orm.block(orm.claim()):  # the exception did not count as a failure of the hooks
        orm.add(2)
    assert db.things == {1: 0, 2: 2}


@default_driver(SyncSession, on=Postgres)
def test_signal_handlers_exception_ends_a_sqlalchemy_query(load, time_limit):
    with pytest.raises(time_limit):
        load(lambda number: InterruptedCopy([number]))


@only(Django, on=Postgres)
def test_signal_handlers_exception_during_a_comparison_ends_the_block(db, orm, load, time_limit):
    thing = load(lambda number: InterruptedComparison([number]))
    with pytest.raises(time_limit), orm.block(orm.claim()):
        thing.value = [5]
        thing.save()
    assert db.things == {1: 0}


@only(Django, on=Postgres)
def test_keyboard_interrupt_during_a_copy_ends_a_django_query(load):
    """Python's handler for Ctrl-C is written in C, so it leaves no frame in the traceback."""
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            load(lambda number: InterruptedCopy([number]))
    finally:
        signal.signal(signal.SIGUSR1, previous)
