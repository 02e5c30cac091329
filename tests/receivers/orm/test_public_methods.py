"""The lost-update check knows every method with which an ORM can write a loaded object's values.

A new release of an ORM can add such a method, as SQLAlchemy 2.1 did with ``merge_all()``. The lists below have the
methods of all supported releases, so an older release may lack some.
"""

import inspect

import pytest
from django.db.models import Model, QuerySet
from sqlalchemy.orm import Session

# These can write or delete a loaded object, now or at the next flush. docs/stores/orm.md has the limits of their check.
WRITERS = {
    Session: "add add_all bulk_save_objects commit delete delete_all flush merge merge_all prepare",
    Model: "adelete asave delete save save_base",
    QuerySet: "abulk_create abulk_update bulk_create bulk_update",
}
# These write nothing, or only through the methods above, or only values that the caller passes.
OTHERS = {
    Session: """begin begin_nested bind_mapper bind_table bulk_insert_mappings bulk_update_mappings close close_all
        connection enable_relationship_loading execute expire expire_all expunge expunge_all get get_bind
        get_nested_transaction get_one get_transaction identity_key in_nested_transaction in_transaction info invalidate
        is_modified no_autoflush object_session query refresh reset rollback scalar scalars""",
    Model: """arefresh_from_db check clean clean_fields date_error_message from_db full_clean get_constraints
        get_deferred_fields prepare_database_save refresh_from_db serializable_value unique_error_message
        validate_constraints validate_unique""",
    QuerySet: """aaggregate acontains acount acreate adelete aearliest aexists aexplain afirst aget aget_or_create
        aggregate ain_bulk aiterator alast alatest alias all annotate as_manager aupdate aupdate_or_create
        complex_filter contains count create dates datetimes defer delete difference distinct earliest exclude exists
        explain extra fetch_mode filter first get get_or_create in_bulk intersection iterator last latest none only
        order_by prefetch_related raw resolve_expression reverse select_for_update select_related union update
        update_or_create using values values_list""",
}


@pytest.mark.parametrize("orm_class", [Session, Model, QuerySet])
def test_every_public_method_has_been_reviewed(orm_class):
    methods = {name for name, _ in inspect.getmembers(orm_class, inspect.isroutine) if not name.startswith("_")}
    assert methods.intersection(WRITERS[orm_class].split())
    new = sorted(methods.difference(WRITERS[orm_class].split(), OTHERS[orm_class].split()))
    assert not new, (
        f"{orm_class.__name__} has new methods: {', '.join(new)}. Can one of them write a loaded object's values? If "
        "so, make zkfence_receivers/_sql/_orm check it for lost updates, and list it in WRITERS. If not, use OTHERS"
    )
