# Usage: close.sh DSN, with ZKFENCE_ZK set, on an empty PostgreSQL database.
set -eu

sql() { psql "$1" -XAtq -v ON_ERROR_STOP=1 -c "$2"; }

zkfence receiver postgres migration | psql "$1" -Xq -v ON_ERROR_STOP=1
sql "$1" "CREATE TABLE orders (id integer PRIMARY KEY, state text); INSERT INTO orders VALUES (7, 'new')"
zkfence receiver protect "$1" orders --resource 'order-{id}'
sql "$1" "DELETE FROM orders" || echo rejected

cat > close.sql <<'END'
SELECT zkfence.fence(:'resource', :'stamp') \gset
UPDATE orders SET state = 'closed' WHERE id = 7 RETURNING state;
END
zkfence run order-7 -- sh -c '
    psql "$0" -XAtq --single-transaction -v ON_ERROR_STOP=1 -f close.sql \
        -v resource="$ZKFENCE_RESOURCE" -v stamp="$ZKFENCE_STAMP"' "$1"

zkfence receiver retire "$1" order- --json | grep -o '"oldest_lock": *"order-7"' | cut -d '"' -f 4
