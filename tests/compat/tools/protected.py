"""Sample protected tables, and a worker that has only the documented privileges to use the SQL routines."""

from contextlib import closing

from zkfence_receivers import Stamp, Token

from . import places

LOCK = "4711c0ffee/shop"
TOKEN = Token.of(3, 7)  # of every resource's mark
# Each table's resource template and audit mode. MySQL's triggers store the second template in hex.
TABLES = {"orders": ("order-{id}", False), "stock": ("Bücher 100%", False), "invoices": ("invoice-{id}", True)}

_GRANTS = {
    places.Postgres: ["USAGE ON SCHEMA zkfence", "EXECUTE ON FUNCTION zkfence.fence, zkfence.bypass"],
    places.MySQL: [f"EXECUTE ON PROCEDURE zkfence_{name}" for name in ("fence", "end", "bypass")],
}


def stamp(token, op=None):
    return Stamp(Token(token), LOCK, f"holder-{int(token)}", op=op)


def fence(place, resource, by):
    """Return the statement that calls the fence routine."""
    return f"{place.CALL}fence('{resource}', '{by.to_json()}')"


def bypass(place):
    return f"{place.CALL}bypass()"


def as_worker(place, *statements):
    """Commit the statements in one transaction, without a receiver."""
    with closing(place.connect(user=places.WORKER, password=places.WORKER)) as connection:
        for statement in statements:
            connection.cursor().execute(statement)
        connection.commit()
        if isinstance(place, places.MySQL):
            connection.cursor().execute("CALL zkfence_end()")


def audit_rows(place):
    """Return the documented columns of the audit table, other than the time and the connection ID."""
    if isinstance(place, places.MySQL):
        query = "SELECT table_name, resource, account, operation FROM zkfence_unfenced_writes"
    else:
        query = "SELECT table_name, resource, role, application, query FROM zkfence.unfenced_writes"
    return [list(row) for row in place.execute(f"{query} ORDER BY seen")]


def fill(place, store):
    """Create the tables, each with row 7, and return the audit rows that a later version must find."""
    for privilege in _GRANTS[type(place)]:
        place.execute(f"GRANT {privilege} TO {places.WORKER}")
    for table, (template, audit) in TABLES.items():
        place.execute(f"CREATE TABLE {table} (id integer PRIMARY KEY, state text)")
        place.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {places.WORKER}")
        store.protect(table, resource=template, audit=audit)
        insert = f"INSERT INTO {table} VALUES (7, 'new')"
        as_worker(place, fence(place, template.format(id=7), stamp(TOKEN, op=1)), insert)
    as_worker(place, bypass(place), "UPDATE orders SET state = 'recorded'", "UPDATE stock SET state = 'recorded'")
    as_worker(place, "UPDATE invoices SET state = 'recorded'")
    return audit_rows(place)
