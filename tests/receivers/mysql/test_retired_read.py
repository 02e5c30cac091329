"""A worker that may not read the floors still tells a retired mark from a lost one."""

import pytest

from zkfence_receivers import MarkCorrupt, StaleToken, Stamp, Token


@pytest.mark.parametrize("error", [StaleToken, MarkCorrupt])
def test_late_read_with_worker_privileges(bench, error):
    admin, user = bench.open(), f"{bench.database}@'127.0.0.1'"
    admin.migrate(routines=True)
    bench.sql(f"CREATE USER {user} IDENTIFIED BY 'secret'")
    bench.sql(f"GRANT SELECT, INSERT, UPDATE ON zkfence_resources TO {user}")
    worker = bench.open(bench.url().replace(f"root:{bench.server.password}", f"{bench.database}:secret"))
    handle = worker.claim("order-1", Stamp(Token(7), "id/order-1", "guid"))
    admin._raise_floor("id/order-", Token(8 if error is StaleToken else 7), all_upgraded=False)
    bench.sql("DELETE FROM zkfence_resources")
    with pytest.raises(error):
        handle.read()
    assert bench.sql("SELECT * FROM zkfence_resources") == ()
    bench.sql(f"DROP USER {user}")
