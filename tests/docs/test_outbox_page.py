"""The outbox page's wrapper for Django lets more threads send than Django's pool has connections."""

import contextlib
import threading

import pytest
from django.db import connections

from zkfence_receivers import Outbox

from ..compat.tools.outbox import Term
from ..receivers.orm.tools.databases import Grant, Postgres
from ..receivers.orm.tools.orms import Django
from ..tools.waiting import TIMEOUT
from .test_advice import run_block

pytestmark = pytest.mark.slow


def test_django_wrapper_returns_each_connection_to_the_pool(zkfence_postgres):
    together = threading.Barrier(4)  # so that every thread gets a call

    def send(entry):
        together.wait(TIMEOUT)
        with connections[orm.alias].cursor() as cursor:
            cursor.execute("INSERT INTO things (id, value) VALUES (%s, 0)", [int(entry.body)])

    wrapper = run_block("outbox.md", "send_with_django", 0, {}, send=send)["send_with_django"]
    with contextlib.ExitStack() as stack:
        db = stack.enter_context(contextlib.closing(Postgres(zkfence_postgres)))
        options = db.django_settings(None)["OPTIONS"] | {"pool": {"min_size": 1}}
        orm = stack.enter_context(contextlib.closing(Django(db, OPTIONS=options)))
        stack.callback(orm.session.close_pool)
        outbox = Outbox(db.store)
        for number in range(2, 6):
            with db.store.transaction(str(number), Grant(1)) as connection:
                outbox.add(connection, str(number), b"%d" % number)
        outbox.relay([Term(1)], wrapper, tries=1, concurrency=4)
        assert (outbox.failed(), set(db.things)) == ([], {1, 2, 3, 4, 5})
