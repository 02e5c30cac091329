"""What test_sqlalchemy_random.py does not generate: the cost of held relationships, and rarer filters and values."""

from datetime import UTC, datetime

import pytest
from sqlalchemy import Column, DateTime, Double, Integer, Numeric, bindparam, event, select
from sqlalchemy.orm import (
    DeclarativeBase,
    contains_eager,
    foreign,
    joinedload,
    query_expression,
    relationship,
    selectinload,
    with_expression,
    with_loader_criteria,
)

from .tools.databases import Grant, MariaDB, Postgres
from .tools.orms import SyncSession, only


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    id, diary_id = Column(Integer, primary_key=True), Column(Integer)
    hidden, written, price, score = Column(Integer), Column(DateTime), Column(Numeric(6, 1)), Column(Double)


class Diary(Base):
    __tablename__ = "diaries"
    id, closed = Column(Integer, primary_key=True), Column(Integer, default=0)
    rank, bare_rank = query_expression(closed * 10), query_expression()
    notes = relationship(
        Note,
        primaryjoin=id == foreign(Note.diary_id),
        order_by=(Note.written, Note.price, Note.score),
        backref="diary",
    )


@pytest.fixture
def orm(open_orm):
    orm = open_orm(expire_on_commit=False)
    Base.metadata.create_all(orm.engine)
    return orm


def create(orm, *diaries):
    orm.session.add_all(diaries)
    orm.end("commit")
    orm.end("close")


def withheld():
    return pytest.raises(TypeError, match="Repeat that query inside the block")


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("how", ["criteria", "and_"])
def test_hundred_filtered_lists_cost_few_queries(orm, how):
    create(orm, *(Diary(notes=[Note(hidden=1 - n % 2) for n in range(size % 4)]) for size in range(100)))
    queries = []
    for_each_query = {
        "criteria": lambda: [selectinload(Diary.notes), with_loader_criteria(Note, Note.hidden == 0)],
        "and_": lambda: [selectinload(Diary.notes.and_(Note.hidden == 0))],
    }[how]
    held = [orm.session.get(Diary, key, options=for_each_query()) for key in range(1, 101)]
    event.listen(orm.session.connection(), "before_cursor_execute", lambda *each: queries.append(each[2]))
    with orm.job({"r": Grant(7)}):
        pass
    assert 0 < len(queries) < 10
    assert sum(len(each.notes) for each in held) == 50


@only(SyncSession, on=MariaDB)
def test_time_whose_zone_and_fraction_were_dropped_does_not_move_its_member(orm):
    orm.session.add(diary := Diary(notes=[]))
    notes = diary.notes
    for second in (3, 2, 1):
        with orm.job({"r": Grant(10 - second)}):
            notes.append(Note(id=second, written=datetime(2020, 1, 1, 0, 0, second, 654321, UTC)))
    assert [each.id for each in diary.notes] == [3, 2, 1]


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("written", [datetime(2020, 1, 1, 0, 0, 0, each) for each in (1001, 1002, 1003)]),  # noqa: DTZ001
        ("price", [0.1, 0.2, 0.3]),
        ("score", [1_700_000_000.1, 1_700_000_000.2, 1_700_000_000.3]),
    ],
)
def test_small_change_by_another_holder_is_not_taken_for_rounding(db, orm, column, values):
    with orm.job({"r": Grant(7)}):
        orm.session.add(diary := Diary(notes=[Note(id=key, **{column: values[key]}) for key in (1, 2)]))
    db.take_over(f"UPDATE notes SET {column} = '{values[0]}' WHERE id = 2")
    with orm.job({"r": Grant(9)}):
        assert [each.id for each in diary.notes] == [2, 1]


@only(SyncSession, on=Postgres)
def test_repeated_query_applies_a_filter_whose_column_is_not_loaded(db, orm):
    create(orm, Diary(notes=[Note(id=key, hidden=0) for key in (1, 2)]))
    columns = Note.written, Note.price, Note.score
    query = select(Diary).options(selectinload(Diary.notes.and_(Note.hidden == 0)).load_only(*columns))
    diary = orm.session.scalars(query).one()
    db.take_over("UPDATE notes SET hidden = 1 WHERE id = 2")
    with orm.job({"r": Grant(9)}):
        assert orm.session.scalars(query).one() is diary
        assert [each.id for each in diary.notes] == [1]


@only(SyncSession, on=Postgres)
def test_single_object_is_withheld_after_and_but_refreshed_after_a_join(db, orm):
    create(orm, Diary(notes=[Note(id=1), Note(id=2)]))
    filtered = orm.session.get(Note, 1, options=[joinedload(Note.diary.and_(Diary.closed == 0))])
    joined = orm.session.scalar(select(Note).filter_by(id=2).join(Note.diary).options(contains_eager(Note.diary)))
    db.take_over("UPDATE diaries SET closed = 1")
    with orm.job({"r": Grant(9)}):
        assert joined.diary.closed == 1
        with withheld():
            assert filtered.diary is None


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize(("populate_existing", "expected"), [(False, (7, 7)), (True, (0, None))])
def test_expression_returns_after_the_block_unless_a_query_has_reset_it(orm, populate_existing, expected):
    create(orm, Diary(id=1))
    options = [with_expression(each, Diary.id + 6) for each in (Diary.rank, Diary.bare_rank)]
    diary = orm.session.get(Diary, 1, options=options)
    with orm.job({"r": Grant(7)}):
        with withheld():
            assert diary.rank
        orm.session.scalars(select(Diary).execution_options(populate_existing=populate_existing)).all()
    assert (diary.rank, diary.bare_rank) == expected


@only(SyncSession, on=Postgres)
def test_default_of_an_expression_is_refreshed(db, orm):
    create(orm, Diary(id=1))
    diary = orm.session.get(Diary, 1)
    db.take_over("UPDATE diaries SET closed = 1")
    with orm.job({"r": Grant(9)}):
        assert diary.rank == 10


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("how", ["later query", "not propagated", "parameter"])
def test_criteria_that_a_refresh_would_not_repeat_withhold_the_list_once_it_is_outdated(db, orm, how):
    create(orm, Diary(id=1, notes=[Note(id=1, hidden=0)]))
    earlier = orm.session.get(Diary, 1) if how == "later query" else None
    live = Note.hidden == (bindparam("hidden") if how == "parameter" else 0)
    criteria = with_loader_criteria(Note, live, propagate_to_loaders=how != "not propagated")
    query = select(Diary).options(joinedload(Diary.notes), criteria)
    diary = orm.session.scalars(query, {"hidden": 0}).unique().one()
    assert earlier in (None, diary)
    with orm.job({"r": Grant(7)}):
        assert len(diary.notes) == 1
    db.take_over("UPDATE notes SET hidden = 1")
    with orm.job({"r": Grant(9)}), withheld():
        assert diary.notes == []


@only(SyncSession, on=Postgres)
def test_block_is_refused_if_another_query_loads_a_withheld_list_without_its_filter(db, orm):
    create(orm, Diary(id=1, notes=[Note(hidden=1)]))
    diary = orm.session.get(Diary, 1, options=[selectinload(Diary.notes.and_(Note.hidden == 0))])
    query = select(Diary).options(selectinload(Diary.notes))
    with withheld(), orm.job({"r": Grant(7)}):
        diary.closed = len(orm.session.scalars(query).one().notes)
    assert db.sql("SELECT closed FROM diaries") == [(0,)]
