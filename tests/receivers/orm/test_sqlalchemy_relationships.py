"""What test_sqlalchemy_random.py does not generate: the cost of held relationships, and rarer filters and values."""

from datetime import datetime

import pytest
from sqlalchemy import Column, DateTime, Double, Integer, Numeric, bindparam, desc, event, select, text, update
from sqlalchemy.orm import (
    DeclarativeBase,
    attribute_keyed_dict,
    column_property,
    contains_eager,
    foreign,
    joinedload,
    query_expression,
    relationship,
    selectinload,
    with_expression,
    with_loader_criteria,
)

from .tools.databases import Grant, Postgres
from .tools.orms import SyncSession, only


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    id, diary_id = Column(Integer, primary_key=True), Column(Integer)
    hidden, written, price, score = Column(Integer), Column(DateTime), Column(Numeric(6, 1)), Column(Double)
    worth = column_property((score * 2).label("worth"))


class Diary(Base):
    __tablename__ = "diaries"
    id, closed, score = Column(Integer, primary_key=True), Column(Integer, default=0), Column(Double)
    rank, bare_rank = query_expression(closed * 10), query_expression()
    notes = relationship(
        Note,
        primaryjoin=id == foreign(Note.diary_id),
        order_by=(Note.written, Note.price, Note.score),
        backref="diary",
    )
    by_price = relationship(
        Note, primaryjoin=id == foreign(Note.diary_id), collection_class=attribute_keyed_dict("price"), viewonly=True
    )
    by_label = relationship(
        Note, primaryjoin=id == foreign(Note.diary_id), order_by=(Note.price, desc("worth")), viewonly=True
    )
    by_text = relationship(
        Note, primaryjoin=id == foreign(Note.diary_id), order_by=(Note.price, desc(text("score"))), viewonly=True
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


def listen(orm, criteria):
    """Add the criteria for notes that ``criteria`` returns for each query's execution options."""

    def listener(run):
        found = criteria(run.execution_options) if run.is_select else []
        run.statement = run.statement.options(*(with_loader_criteria(Note, each) for each in found))

    event.listen(orm.session, "do_orm_execute", listener)


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("how", ["plain", "load_only", "criteria", "listener", "and_"])
def test_hundred_sorted_lists_cost_few_queries(orm, how):
    create(orm, *(Diary(notes=[Note(hidden=0, price=-n) for n in range(size % 4)]) for size in range(100)))
    queries = []
    for_each_query = {
        "load_only": lambda: [selectinload(Diary.notes).load_only(Note.hidden)],
        "criteria": lambda: [selectinload(Diary.notes), with_loader_criteria(Note, Note.hidden == 0)],
        "and_": lambda: [selectinload(Diary.notes.and_(Note.hidden == 0))],
    }.get(how, lambda: [selectinload(Diary.notes)])
    if how == "listener":
        listen(orm, lambda _: [Note.hidden == 0])
    held = [orm.session.get(Diary, key, options=for_each_query()) for key in range(1, 101)]
    event.listen(orm.session.connection(), "before_cursor_execute", lambda *each: queries.append(each[2]))
    with orm.job({"r": Grant(7)}):
        pass
    assert 0 < len(queries) < 10
    assert sum(len(each.notes) for each in held) == 150


@only(SyncSession)
def test_list_that_was_appended_to_out_of_order_is_sorted_as_the_next_block_starts(orm):
    with orm.job({"r": Grant(7)}):
        orm.session.add(diary := Diary(notes=[Note(id=2, price=2)]))
        (notes := diary.notes).append(Note(id=1, price=1))
    with orm.job({"r": Grant(8)}):
        assert [each.id for each in diary.notes] == [1, 2]
        with pytest.raises(TypeError, match="notes again"):
            notes.append(Note(id=3))


@only(SyncSession)
@pytest.mark.parametrize("listens", [False, True])
def test_members_that_tie_keep_their_order_and_their_list(orm, listens):
    create(orm, Diary(id=1, notes=[Note(id=9, hidden=1)] if listens else []))

    def hide(run):
        if run.is_relationship_load:
            run.statement = run.statement.where(Note.hidden == 0)

    if listens:
        event.listen(orm.session, "do_orm_execute", hide)
    with orm.job({"r": Grant(7)}):
        diary = orm.session.get(Diary, 1)
        (notes := diary.notes).extend(Note(id=key, hidden=0) for key in (2, 3, 1))
        orm.session.flush()
        notes.sort(key=lambda each: each.id % 2)
    with orm.job({"r": Grant(8)}):
        assert diary.notes is notes
        assert [each.id for each in notes] == [2, 3, 1]


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("name", ["by_label", "by_text"])
def test_order_can_name_a_label_or_a_column_that_the_parent_has_too(db, orm, name):
    create(orm, Diary(id=1, notes=[Note(id=key, price=key, score=key) for key in (1, 2)]))
    diary = orm.session.get(Diary, 1)
    assert [each.id for each in getattr(diary, name)] == [1, 2]
    db.take_over("UPDATE notes SET price = 1")
    with orm.job({"r": Grant(9)}):
        assert [each.id for each in getattr(diary, name)] == [2, 1]


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("how", ["attribute", "statement", "refresh"])
def test_keys_of_a_dict_follow_a_change_that_the_session_already_knows(db, orm, how):
    create(orm, Diary(id=1, notes=[Note(id=1, price=1)]))
    with orm.job({"r": Grant(7)}):
        diary = orm.session.get(Diary, 1)
        note = diary.by_price[1]
        if how == "attribute":
            note.price = 2
        if how == "statement":
            orm.session.execute(update(Note).values(price=2))
    if how == "refresh":
        db.take_over("UPDATE notes SET price = 2")
        orm.session.refresh(note, ["price"])
    with orm.job({"r": Grant(9)}):
        assert diary.by_price == {2: note}


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("written", [datetime(2020, 1, 1, 0, 0, 0, each) for each in (1001, 1002, 1003)]),  # noqa: DTZ001
        ("price", [0.1, 0.2, 0.3]),
        ("score", [1_700_000_000.1, 1_700_000_000.2, 1_700_000_000.3]),
    ],
)
def test_small_change_reorders_a_list(db, orm, column, values):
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
@pytest.mark.parametrize("how", ["not propagated", "parameter", "option"])
def test_filter_that_a_refresh_would_not_repeat_is_refused_without_another_holder(orm, how):
    create(orm, Diary(id=1, notes=[Note(id=1, hidden=0)]))
    live = Note.hidden == (bindparam("hidden") if how == "parameter" else 0)
    query = select(Diary).options(joinedload(Diary.notes))
    if how == "option":
        listen(orm, lambda options: [] if options.get("include_deleted") else [live])
        query = query.execution_options(include_deleted=True)
    else:
        query = query.options(with_loader_criteria(Note, live, propagate_to_loaders=how != "not propagated"))
    diary = orm.session.scalars(query, {"hidden": 0}).unique().one()
    with orm.job({"r": Grant(7)}):
        with pytest.raises(TypeError, match="its own execution option"):
            len(diary.notes)
        orm.session.scalars(query.execution_options(populate_existing=True), {"hidden": 0}).unique().one()
        assert len(diary.notes) == 1


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("is_later_query", [False, True])
def test_list_keeps_the_tenant_that_an_option_selected(db, orm, is_later_query):
    create(orm, Diary(id=1, notes=[Note(id=1, score=1), Note(id=2, score=2)]))
    listen(orm, lambda options: [Note.score == options.get("tenant", 1)])
    earlier = is_later_query and orm.session.get(Diary, 1)
    diary = orm.session.scalars(select(Diary).options(selectinload(Diary.notes)).execution_options(tenant=2)).one()
    assert earlier in (False, diary)
    for key in (3, 4):
        db.take_over(f"INSERT INTO notes (id, diary_id, score, price) VALUES ({key}, 1, 2, {key})", token=key * 2)
        with orm.job({"r": Grant(key * 2 + 1)}):
            assert {each.id for each in diary.notes} == {2, 3, key}


@only(SyncSession, on=Postgres)
def test_list_does_not_get_a_filter_that_an_option_had_turned_off(db, orm):
    create(orm, Diary(id=1, notes=[Note(id=1, hidden=1)]))
    listen(orm, lambda options: [Note.id > 0, *([] if options.get("show") == "all" else [Note.hidden == 0])])
    diary = orm.session.get(Diary, 1, options=[joinedload(Diary.notes)], execution_options={"show": "all"})
    db.take_over("INSERT INTO notes (id, diary_id, hidden) VALUES (2, 1, 0)")
    with orm.job({"r": Grant(9)}), withheld():
        len(diary.notes)
    assert [each.id for each in diary.notes] == [1]


@only(SyncSession, on=Postgres)
def test_options_that_select_no_other_rows_are_accepted_under_a_listener(orm):
    create(orm, Diary(id=1, notes=[Note(id=1)]))
    listen(orm, lambda _: [])
    options = {"populate_existing": True, "autoflush": False, "yield_per": 10, "include_deleted": False}
    [diary] = orm.session.scalars(select(Diary).options(selectinload(Diary.notes)).execution_options(**options))
    with orm.job({"r": Grant(7)}):
        assert len(diary.notes) == 1


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("of_engine", [False, True])
@pytest.mark.parametrize("of_query", ["unset", "none", "same"])
def test_schema_map_of_a_query_is_refused_unless_the_engine_has_it_too(db, orm, of_engine, of_query):
    create(orm, Diary(id=1))
    schemas = {None: db.schema}
    if of_engine:
        orm.engine.update_execution_options(schema_translate_map=schemas)
    options = {} if of_query == "unset" else {"schema_translate_map": schemas if of_query == "same" else None}
    diary = orm.session.scalars(select(Diary).execution_options(**options)).one()
    if of_query == ("none" if of_engine else "same"):
        with pytest.raises(TypeError, match="own schema_translate_map"), orm.job({"r": Grant(7)}):
            pytest.fail("the block must not run")
    with orm.job({"r": Grant(8)}):
        diary.closed += 1
    assert db.sql("SELECT closed FROM diaries") == [(1,)]


@only(SyncSession, on=Postgres)
def test_block_is_refused_if_another_query_loads_a_withheld_list_without_its_filter(db, orm):
    create(orm, Diary(id=1, notes=[Note(hidden=1)]))
    diary = orm.session.get(Diary, 1, options=[selectinload(Diary.notes.and_(Note.hidden == 0))])
    query = select(Diary).options(selectinload(Diary.notes))
    with withheld(), orm.job({"r": Grant(7)}):
        diary.closed = len(orm.session.scalars(query).one().notes)
    assert db.sql("SELECT closed FROM diaries") == [(0,)]
