"""Django values that change in place cause no false conflict, and do not hide a real one."""

# ruff: noqa: PT012  # the exception is raised when the block exits

from collections import defaultdict

import pytest
from django.core.files.base import ContentFile
from django.core.files.storage import InMemoryStorage
from django.db import models

from zkfence_receivers import ReceiverError

from .tools.databases import Postgres
from .tools.orms import Django, only


class Report(models.Model):
    id = models.IntegerField(primary_key=True)
    pdf = models.FileField(storage=InMemoryStorage("/", "/"), null=True)
    blob = models.BinaryField(null=True, db_column="contents")
    data = models.JSONField(null=True)

    class Meta:
        app_label = "orm"
        db_table = "reports"


class Document(dict):
    pass


def attach(report):
    report.pdf.save("a.pdf", ContentFile(b"pdf"), save=False)


def overwrite_first_byte(report):
    report.blob[0] = 0


# The field, a function that returns its first value, a change in place, and another holder's value in SQL.
CASES = {
    "new file": ("pdf", lambda: None, attach, "'b.pdf'"),
    "replaced file": ("pdf", lambda: "old.pdf", attach, "'b.pdf'"),
    "deleted file": ("pdf", lambda: "old.pdf", lambda report: report.pdf.delete(save=False), "'b.pdf'"),
    "bytearray": ("blob", lambda: bytearray(b"ab"), overwrite_first_byte, "'b'"),
    "memoryview": ("blob", lambda: memoryview(bytearray(b"ab")), overwrite_first_byte, "'b'"),
    "defaultdict": ("data", lambda: defaultdict(list), lambda report: report.data["a"].append(1), "'[2]'"),
    "dict subclass": ("data", lambda: Document(a=[]), lambda report: report.data["a"].append(1), "'[2]'"),
    "list in a tuple": ("data", lambda: ([],), lambda report: report.data[0].append(1), "'[2]'"),
}


@pytest.fixture
def reports(db, orm):
    binary = "bytea" if isinstance(db, Postgres) else "blob"
    db.sql(f"CREATE TABLE reports (id integer PRIMARY KEY, pdf varchar(100), contents {binary}, data {db.json})")
    return Report.objects.using(orm.alias)


@only(Django)
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_only_another_holders_change_is_a_conflict(db, orm, reports, case):
    name, first_value, change, newer = case
    report, outdated = (reports.create(id=key, **{name: first_value()}) for key in (1, 2))
    column = Report._meta.get_field(name).column
    before = db.sql(f"SELECT {column} FROM reports WHERE id = 1")
    db.take_over(f"UPDATE reports SET {column} = {newer} WHERE id = 2")

    with orm.block(orm.claim(9)):
        change(report)
        report.save()
    assert db.sql(f"SELECT {column} FROM reports WHERE id = 1") != before
    with pytest.raises(ReceiverError, match=rf"loaded \({name}\)"), orm.block(orm.claim(10)):
        change(outdated)
        outdated.save()


@only(Django, on=Postgres)
@pytest.mark.parametrize("first_block", [Report.refresh_from_db, Report.save])
def test_file_is_attached_after_slow_work(db, orm, reports, first_block):
    db.sql("INSERT INTO reports (id) VALUES (1)")
    report = reports.get()
    with orm.block(orm.claim(7)):
        first_block(report)
    with orm.block(orm.claim(8)):
        report.pdf.save("a.pdf", ContentFile(b"pdf"))
    assert reports.get().pdf.read() == b"pdf"


@only(Django, on=Postgres)
@pytest.mark.parametrize("change", [lambda _: None, attach], ids=["kept", "replaced"])
def test_file_name_that_was_stored_with_update_is_no_conflict(db, orm, reports, change):
    report, outdated = reports.create(id=1), reports.create(id=2)
    for each in (report, outdated):
        attach(each)
        reports.filter(pk=each.pk).update(pdf=each.pdf.name)
    db.take_over("UPDATE reports SET pdf = 'b.pdf' WHERE id = 2")

    with orm.block(orm.claim(9)):
        change(report)
        report.data = "issued"
        report.save()
    assert reports.values_list("pdf", "data").get(pk=1) == (report.pdf.name, "issued")
    with pytest.raises(ReceiverError, match=r"loaded \(pdf\)"), orm.block(orm.claim(10)):
        change(outdated)
        outdated.save()
