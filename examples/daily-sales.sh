#!/bin/sh
# A cron job (see crontab). It is idempotent, so it can be rerun for the same day.
exec psql "$DATABASE_URL" --quiet --single-transaction -v ON_ERROR_STOP=1 \
    -v stamp="$ZKFENCE_STAMP" --file=- <<'SQL'

-- Fails if another host has taken over. Otherwise a takeover waits until the transaction ends.
SELECT zkfence.fence('daily-sales', :'stamp') \gset

INSERT INTO daily_sales SELECT day, sum(amount) FROM sales WHERE day = current_date - 1 GROUP BY day
    ON CONFLICT (day) DO UPDATE SET amount = excluded.amount;
SQL
