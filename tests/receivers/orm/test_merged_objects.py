"""Detached SQLAlchemy objects that a block passes to ``merge_all()`` or ``bulk_save_objects()``."""

import contextlib
import itertools

import pytest
from sqlalchemy import ForeignKey, event, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Mapper, Session, mapped_column, relationship

from .tools.databases import Grant, MariaDB, Postgres
from .tools.orms import SESSIONS, Asyncio, SyncSession, conflict, only

needs_merge_all = pytest.mark.skipif(not hasattr(Session, "merge_all"), reason="needs SQLAlchemy 2.1")


class Base(DeclarativeBase):
    pass


class Node(Base):
    """A merge cascades from a node to its parent, and from there to its siblings."""

    __tablename__ = "things"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    value: Mapped[int]
    parent_id: Mapped[int | None] = mapped_column(ForeignKey("things.id"))
    parent: Mapped["Node"] = relationship(back_populates="children", remote_side=id)
    children: Mapped[list["Node"]] = relationship(back_populates="parent", order_by=id)
    only_child: Mapped["Node"] = relationship(remote_side=parent_id, overlaps="children, parent")


def generator(instances):
    yield from instances


class ProgressBar:
    """Like tqdm, this has the methods of a collection even if it wraps a generator."""

    def __init__(self, iterable):
        self._iterable = iterable

    def __iter__(self):
        yield from self._iterable

    def __len__(self):
        return 0

    def __contains__(self, _):
        return False


def detached_children(db, orm, count):
    """Give row 1 children, and return them detached, with their parent loaded."""

    def load(session):
        parent = session.get(Node, 1)
        return [each for each in parent.children if each.parent is parent]

    rows = ", ".join(f"({key}, 0, 1)" for key in range(2, count + 2))
    db.sql(f"INSERT INTO things (id, value, parent_id) VALUES {rows}")
    children = orm.call(load)
    orm.end("close")
    return children


def merge_all(orm, instances):
    merged = orm.session.merge_all(instances)
    return orm.runner.run(merged) if orm.kind is Asyncio else merged


@needs_merge_all
@only(*SESSIONS)
@pytest.mark.parametrize("iterable", [list, generator])
@pytest.mark.parametrize("changed", [pytest.param(3, id="given"), pytest.param(1, id="cascaded")])
def test_merge_all_does_not_overwrite_a_newer_value(db, orm, iterable, changed):
    children = detached_children(db, orm, 2)
    db.take_over(f"UPDATE things SET value = 222 WHERE id = {changed}")
    with conflict(), orm.job({"r": Grant(9)}):
        merge_all(orm, iterable(children))
    assert db.things[changed] == 222


@needs_merge_all
@only(*SESSIONS)
@pytest.mark.parametrize("iterable", [list, set, generator])
def test_merge_all_stores_objects_that_are_up_to_date(db, orm, iterable):
    children = detached_children(db, orm, 2)
    with orm.job({"r": Grant(7)}):
        for each in children:
            each.value += each.id
        assert {each.id for each in merge_all(orm, iterable(children))} == {2, 3}
    assert db.things == {1: 0, 2: 2, 3: 3}


@needs_merge_all
@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("wrap", [iter, itertools.chain, ProgressBar])
def test_lazy_argument_of_merge_all_sees_the_earlier_merges(db, orm, wrap):
    with orm.job({"r": Grant(7)}):
        merge_all(orm, wrap(Node(id=1, value=orm.session.get(Node, 1).value + paid) for paid in (10, 20, 30)))
    assert db.things == {1: 60}


@needs_merge_all
@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("iterable", [list, generator])
def test_check_of_siblings_takes_linear_work(db, orm, monkeypatch, iterable):
    def counted(*arguments, **options):
        for each in cascade_iterator(*arguments, **options):
            visited.append(each)
            yield each

    children, visited, cascade_iterator = detached_children(db, orm, 50), [], Mapper.cascade_iterator
    monkeypatch.setattr(Mapper, "cascade_iterator", counted)
    with orm.job({"r": Grant(7)}):
        merge_all(orm, iterable(children))
    assert 0 < len(visited) < 10 * len(children)


@needs_merge_all
@only(SyncSession, on=Postgres)
@pytest.mark.parametrize(
    "argument", [list, set, lambda result: dict(enumerate(result)).values(), lambda result: result]
)
def test_collection_or_result_for_merge_all_is_checked_with_one_query(db, orm, open_orm, argument):
    orm.add(*range(2, 20))
    orm.end("commit")
    nodes, statements = argument(open_orm().session.scalars(select(Node))), []
    with orm.job({"r": Grant(7)}):
        event.listen(orm.session.connection(), "before_cursor_execute", lambda *call: statements.append(call[2]))
        assert len(orm.session.merge_all(nodes, load=False)) == 19
        assert len(statements) == 1


@needs_merge_all
@only(SyncSession, on=MariaDB)
def test_check_does_not_truncate_a_streamed_result(db, orm):
    def merge(result):
        orm.session.merge_all(detached[each.id] for each in result)

    detached = {each.id: each for each in detached_children(db, orm, 6)}
    for each in detached.values():
        each.value = 5
    query = select(Node).filter_by(parent_id=1).execution_options(yield_per=2)
    with orm.job({"r": Grant(7)}):
        with orm.session.scalars(query) as result, pytest.raises(TypeError, match="Fetch it first"):
            merge(result)
        merge(orm.session.scalars(query).all())
    assert sum(db.things.values()) == 30


@only(SyncSession)
@pytest.mark.parametrize("method", ["merge", pytest.param("merge_all", marks=needs_merge_all)])
def test_assigning_an_unread_relationship_does_not_replace_another_holders_target(db, orm, method):
    node = orm.session.get(Node, 1)
    orm.end("close")
    db.take_over("INSERT INTO things (id, value, parent_id) VALUES (2, 222, 1)")
    node.only_child = Node(id=3, value=3)
    with conflict(), orm.job({"r": Grant(9)}):
        getattr(orm.session, method)(node if method == "merge" else [node])
    assert list(db.sql("SELECT id FROM things WHERE parent_id = 1")) == [(2,)]


@only(SyncSession)
@pytest.mark.parametrize("changed_only", [True, False])
def test_bulk_save_with_positional_flags_does_not_overwrite_a_newer_value(db, orm, changed_only):
    node = orm.session.get(Node, 1)
    orm.end("close")
    db.take_over()
    node.parent_id = 1
    with contextlib.nullcontext() if changed_only else conflict(), orm.job({"r": Grant(9)}):
        orm.session.bulk_save_objects([node], False, changed_only)
    assert list(db.sql("SELECT value, parent_id FROM things")) == [(222, 1 if changed_only else None)]
