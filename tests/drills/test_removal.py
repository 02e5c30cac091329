"""Drills of remove-zkfence.md on the set-up pages' servers: the application keeps its data, and can change it."""

import re
import threading

import zkfence
from tests.tools.waiting import eventually
from zkfence_receivers import Outbox, PostgresReceiver, RedisReceiver

from .tools.new_servers import Files, Postgres, Redis, WorkerMachine, WorkerShell
from .tools.procedures import code_blocks, inline_code

PAGE, DELETING = "remove-zkfence.md", "Deleting what zkfence leaves behind"
PENDING, COPY_VALUES, UNPROTECT = code_blocks(PAGE, "Steps")
DROP_SCHEMA, DELETE_MARKS = code_blocks(PAGE, DELETING)
VALUE = bytes(range(256))


def test_application_continues_on_postgres(new_zookeeper, cleanup, tmp_path):
    server = Postgres(cleanup, tmp_path)
    run, machine = server.run, WorkerMachine(tmp_path, new_zookeeper, server)
    [database] = inline_code("conventions.md", "To an SQL database", r"dbname=\w+")
    check = inline_code(PAGE, "Check the result", "zkfence [^`]+")[0].replace("STORE", database)
    run(f"zkfence receiver protect {database} accounts --resource 'account-{{name}}'")
    run(f"zkfence receiver protect {database} finished --resource 'account-{{account}}' --audit")
    machine.work("job-1 trial 5")

    with machine.connect() as (zk, store):
        outbox, delivered = Outbox(store), []
        with zkfence.FencedLock(zk, "order-7") as grant:
            store.claim("invoice-7", grant).write(VALUE)
            with store.transaction("order-7", grant) as connection:
                outbox.add(connection, "order-7", b"receipt")

        assert "order-7" in run(PENDING)
        leadership = zkfence.Leadership(zkfence.FencedLock(zk, "outbox"))
        relay = threading.Thread(target=outbox.relay, args=(leadership, lambda entry: delivered.append(entry.body)))
        relay.start()
        try:
            eventually(lambda: "(0 rows)" in run(PENDING), "the outbox is empty")
        finally:
            leadership.stop()
            relay.join()
    assert set(delivered) == {b"receipt"}
    run(COPY_VALUES)
    run("psql shop -c 'ALTER TABLE stored_values ADD PRIMARY KEY (resource); GRANT SELECT ON stored_values TO worker'")
    tables = {"accounts", "finished"}
    assert tables <= set(re.findall(r"\w+", run(check)))
    run(UNPROTECT, status=1)  # the placeholder
    for table in tables:
        run(UNPROTECT.replace("TABLE_NAME", table))
    assert tables.isdisjoint(re.findall(r"\w+", run(check)))
    application = cleanup.enter_context(server.worker(autocommit=True))
    assert application.execute("UPDATE accounts SET balance = 6 WHERE balance = 5").rowcount == 1

    run(DROP_SCHEMA)

    assert application.execute("SELECT to_regnamespace('zkfence')").fetchone() == (None,)
    assert application.execute("UPDATE accounts SET balance = 7 WHERE balance = 6").rowcount == 1
    assert application.execute("SELECT * FROM stored_values").fetchall() == [("invoice-7", VALUE)]


def test_schema_stays_while_the_application_depends_on_it(cleanup, tmp_path):
    server = Postgres(cleanup, tmp_path)
    run, admin = server.run, cleanup.enter_context(server.admin(autocommit=True))
    store = cleanup.enter_context(PostgresReceiver(admin))
    store.protect("accounts", resource="account-{name}")
    admin.execute("CREATE TABLE data (id integer)")  # named like one of zkfence's tables

    assert "accounts" in run(DROP_SCHEMA, status=1)
    store.unprotect("accounts")
    for kind, name, query in [("VIEW", "invoices", "TABLE zkfence.data"), ("TABLE", "zkfence.mine", "SELECT 1")]:
        admin.execute(f"CREATE {kind} {name} AS {query}")
        assert name.removeprefix("zkfence.") in run(DROP_SCHEMA, status=1)
        admin.execute(f"DROP {kind} {name}")
    store.check()

    run(DROP_SCHEMA)
    run(DROP_SCHEMA, status=1)
    admin.execute("TABLE data")


def test_application_continues_on_redis(new_zookeeper, cleanup, tmp_path, executable):
    server = Redis(cleanup, tmp_path, executable=executable)
    run, machine = server.shell(PAGE), WorkerMachine(tmp_path, new_zookeeper, server)
    shell = WorkerShell(machine)
    with server.admin() as admin:
        admin.set("visits", 1)
        RedisReceiver(admin).check()  # leaves a mark and the Lua library
    with machine.connect() as (zk, store):
        with zkfence.FencedLock(zk, "job-1") as grant:
            store.claim("job-1", grant)
        shell.run("zkfence locks tidy --idle 0 job-1")
        assert zkfence.retire_marks(zk, store, "job-", all_upgraded=True).retired == 1  # leaves a floor
        with zkfence.FencedLock(zk, "user:42") as grant:
            user = store.claim("user:42", grant)
            user.write(VALUE)
            with user.pipeline() as pipe:
                pipe.set(user.key("mark"), "an additional key")
    kept = {
        b"zkfence:{user%3A42}:data": VALUE,
        b"zkfence:{user%3A42}:key:mark": b"an additional key",
        b"visits": b"1",
    }

    shell.run(inline_code(PAGE, "Check the result", "zkfence [^`]+")[0].replace("STORE", '"$STORE_URL"'))
    assert "NOAUTH" in run(f"unset REDISCLI_AUTH\n{DELETE_MARKS}", status=1)
    run(DELETE_MARKS)
    (delete_library,) = inline_code(PAGE, DELETING, "FUNCTION DELETE [^`]+")
    run(f"redis-cli -h redis.example -e {delete_library}")

    server.kill()
    server.restart()
    with server.admin() as admin:
        assert {key: admin.get(key) for key in admin.scan_iter()} == kept
        assert not admin.function_list()
    with server.client(username="worker", password=server.password("worker")) as application:
        assert application.set("zkfence:{user%3A42}:data", "changed", get=True) == VALUE


def test_namespace_is_deleted(new_zookeeper, cleanup, tmp_path):
    WorkerMachine(tmp_path, new_zookeeper, Files(cleanup, tmp_path)).work("job-1 trial 5")
    commands = "\n".join(inline_code(PAGE, DELETING, "(?:addauth|deleteall|ls) [^`]+")).replace("NAMESPACE", "/zkfence")
    deleted = "Node does not exist: /zkfence"

    assert deleted not in new_zookeeper.cli(commands)  # the password's placeholder
    assert deleted in new_zookeeper.cli(commands.replace("ADMIN_PASSWORD", new_zookeeper.password("admin")))

    _generate, create = code_blocks(new_zookeeper.PAGE, "Create the namespace")
    assert "Created /zkfence" in new_zookeeper.run(create)  # the other drills share these servers
