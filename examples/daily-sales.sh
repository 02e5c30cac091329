#!/bin/sh
# A cron job (see crontab). It is idempotent, so it can be rerun for the same day.
exec psql "$DATABASE_URL" --quiet --single-transaction -v ON_ERROR_STOP=1 \
    -v token="$ZKFENCE_TOKEN" -v holder="$ZKFENCE_HOLDER" --file=- <<'SQL'

-- Fails if another host has taken over. Otherwise the row lock blocks a takeover until the transaction ends.
SELECT FROM zkfence.marks WHERE resource = 'daily-sales' AND token = :token AND holder = :'holder' FOR UPDATE \gset

INSERT INTO daily_sales SELECT day, sum(amount) FROM sales WHERE day = current_date - 1 GROUP BY day
    ON CONFLICT (day) DO UPDATE SET amount = excluded.amount;
SQL
