"""A role that is named like the schema searches it first, so zkfence's tables would hide the role's own."""

import json

import psycopg
import pytest

from tests.cli.tools.receiver_command import run
from zkfence_receivers import PostgresReceiver, StoreFailed
from zkfence_receivers.conformance import Grant

from .tools.clients import done, each_client, opened


def has_usage(bench, role="{}"):
    return bench.sql(f"SELECT has_schema_privilege('{role}', '{{}}', 'USAGE')") == [(True,)]


def warnings(bench):
    server = bench.server
    url = f"postgresql://postgres:{server.password}@{server.host}:{server.port}/postgres?schema={bench.schema}"
    result = run("check", url, "--json")
    assert result.status == 0, result.stderr
    return [each for each in json.loads(result.stdout)["warnings"] if "named like" in each]


@each_client("conninfo")
async def test_schema_is_not_created_until_the_role_is_renamed(bench, kind):
    bench.sql("DROP SCHEMA {} CASCADE; CREATE ROLE {}")
    async with opened(bench, kind) as store:
        with pytest.raises(StoreFailed, match="Rename the role"):
            await done(store.migrate())
        with pytest.raises(psycopg.Error, match="Rename the role"):
            bench.sql(PostgresReceiver.migration(schema=bench.schema))
        assert bench.sql("SELECT to_regnamespace('{}')") == [(None,)]
        bench.sql("ALTER ROLE {} RENAME TO {}_worker")
        await done(store.migrate(grant=f"{bench.schema}_worker"))
        await done(store.claim("r", Grant(1)))
    assert has_usage(bench, "{}_worker")


@pytest.mark.parametrize("grantee", ["{}", "{}_group"])
def test_role_gets_no_first_access(bench, grantee):
    bench.sql("CREATE ROLE {}_group; CREATE ROLE {} IN ROLE {}_group; CREATE ROLE {}_worker")
    store = bench.open()
    with pytest.raises(StoreFailed, match="Rename the role"):
        store.migrate(grant=bench.qualify(grantee))
    store.migrate(grant=bench.qualify("{}_worker"))
    assert (has_usage(bench), has_usage(bench, "{}_worker"), warnings(bench)) == (False, True, [])


def test_store_that_the_role_already_uses_keeps_working_with_a_warning(bench):
    bench.sql("CREATE ROLE {}; GRANT USAGE ON SCHEMA {} TO {}")
    bench.open().migrate(grant=bench.schema)
    worker = bench.open(f"{bench.server.dsn} options=-crole={bench.schema}")
    worker.claim("r", Grant(1)).write(b"new")
    worker.check()
    assert len(warnings(bench)) == 1
    bench.sql("ALTER ROLE {} RENAME TO {}_worker")
    assert warnings(bench) == []


def test_store_can_be_created_in_the_roles_own_schema(bench):
    bench.sql("DROP SCHEMA {} CASCADE; CREATE ROLE {}; CREATE SCHEMA AUTHORIZATION {}")
    store = bench.open(f"{bench.server.dsn} options=-crole={bench.schema}")
    store.migrate(grant=bench.schema)
    assert store.claim_and_read("r", Grant(1))[1] is None
