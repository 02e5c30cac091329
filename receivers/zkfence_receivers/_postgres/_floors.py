"""Floors, which replace retired marks. Triggers enforce them, so they also apply to workers on older versions."""

import re
from typing import Final

import psycopg

from .._health import RESOURCE
from .._sql._protection import REJECTIONS
from ..words import Token

_STALE: Final = REJECTIONS["stale-token"]

# A recent 64-bit transaction id. pg_xact_status() needs a 64-bit id, but a row's xmax has only the low 32 bits.
# `TRIGGERS_FIRE` rebuilds the full id as recent + (xmax - recent), with the difference cut to a signed 32-bit integer.
_RECENT_XID: Final = "pg_snapshot_xmax(pg_current_snapshot())::text::bigint"
# An SQL condition that is true if both triggers on the marks table exist and are enabled. No mark may be created
# without them: floors would not be enforced, and their absence suggests that the table was rebuilt, which may have lost
# marks too. A transaction with an old snapshot still sees the pg_trigger row of a trigger that was dropped or disabled
# since. The CASE excludes such a row by its xmax, the id of the transaction that deleted or updated it: if that
# transaction has committed, the row is outdated.
TRIGGERS_FIRE: Final = f"""(SELECT count(*) = 2 FROM pg_trigger WHERE tgrelid = to_regclass({{marks_literal}})
            AND tgname IN ('check_floor', 'keep_written') AND tgenabled IN ('O', 'A')
            AND CASE WHEN xmax = 0 THEN true ELSE 'committed' IS DISTINCT FROM pg_xact_status(({_RECENT_XID}
                + (xmax::text::bigint - {_RECENT_XID})::bit(32)::integer)::text::xid8) END)"""  # noqa: S608
NO_TRIGGERS: Final = (
    "the triggers that enforce floors (check_floor and keep_written) are missing or disabled. If the marks table was "
    "restored or rebuilt, stop the workers and verify its rows. Call migrate(), or run the SQL from `zkfence receiver "
    "postgres migration`. Enable disabled triggers with ALTER TABLE ... ENABLE TRIGGER USER"
)

MIGRATION: Final = f"""\
-- A resource without a mark rejects every token below the highest floor whose prefix matches the lock. The row with
-- the empty prefix matches nothing; it is written whenever a floor rises. Never lower or delete a row.
CREATE TABLE IF NOT EXISTS {{floors}} (
    prefix text COLLATE "C" PRIMARY KEY,
    token  bigint NOT NULL
);
GRANT SELECT ON {{floors}} TO PUBLIC;

-- An unused store must be empty, or a restore or subscription into it fails on a duplicate key. Remove the rows that
-- earlier versions left in it. The row lock waits for a rising floor, which the next statement then sees.
IF NOT EXISTS (SELECT FROM {{marks}} WHERE resource <> '{RESOURCE}') THEN
    DELETE FROM {{marks}} WHERE resource = '{RESOURCE}';
    PERFORM FROM {{floors}} WHERE prefix = '' FOR UPDATE;
    IF FOUND AND NOT EXISTS (SELECT FROM {{floors}} WHERE prefix <> '') THEN
        DELETE FROM {{floors}} WHERE prefix = '';
    END IF;
END IF;

-- Runs after the insertion, which may have waited for the deletion of the old mark. That mark's floor is committed.
CREATE OR REPLACE FUNCTION {{schema}}.check_floor() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET row_security = off AS $$
DECLARE
    lowest bigint;
BEGIN
    -- A crash empties an unlogged table. Only logged ones are publishable, which is cheaper to ask than pg_class.
    IF NOT (pg_relation_is_publishable(TG_RELID) AND pg_relation_is_publishable({{floors_literal}})) THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = 'zkfence: the marks or floors are unlogged. After a '
            'crash or failover, restore a backup. Otherwise run ALTER TABLE ... SET LOGGED';
    END IF;
    -- The size does not depend on the snapshot, so 0 means that no floor has ever been raised.
    IF current_setting('transaction_isolation') <> 'read committed' AND pg_relation_size({{floors_literal}}) > 0 THEN
        -- A serialization failure if a floor has risen since the snapshot. Unlike FOR SHARE, this leaves no lock.
        INSERT INTO {{floors}} VALUES ('', 0) ON CONFLICT DO NOTHING;
    END IF;
    SELECT max(f.token) INTO lowest FROM {{floors}} AS f WHERE starts_with(new.lock, f.prefix);
    IF new.token < lowest THEN
        RAISE SQLSTATE '{_STALE.sqlstate}' USING DETAIL = 'The token is below the floor ' || lowest || '.',
            MESSAGE = 'zkfence: ' || quote_literal(new.resource) || ': {_STALE.text}';
    ELSIF new.written IS NULL AND lowest > 1 THEN
        -- The retired mark may have recorded a write, which older readers must not miss.
        UPDATE {{marks}} AS m SET written = lowest - 1 WHERE m.resource = new.resource;
    END IF;
    RETURN NULL;
END $$;

-- A claim first inserts its mark and then rewrites it, without knowing of the floor.
CREATE OR REPLACE FUNCTION {{schema}}.keep_written() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    new.written := least(old.written, new.token);
    RETURN new;
END $$;

IF 2 > (SELECT count(*) FROM pg_trigger JOIN pg_class AS c ON c.oid = tgrelid
        JOIN pg_namespace AS n ON n.oid = relnamespace
        WHERE nspname = {{name}} AND relname = 'marks' AND tgname IN ('check_floor', 'keep_written')) THEN
    -- Workers queue behind a waiting lock request, so wait briefly and let them run between the attempts.
    FOR attempt IN 1..10 LOOP
        BEGIN
            PERFORM set_config('lock_timeout', least(50 << attempt, 3000)::text, true);
            LOCK TABLE {{marks}} IN SHARE ROW EXCLUSIVE MODE;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF attempt = 10 THEN
                RAISE lock_not_available USING MESSAGE = 'zkfence: a long transaction is using the marks. Retry later';
            END IF;
            PERFORM pg_sleep(attempt * 0.2);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', usual_timeout, true);
    DROP TRIGGER IF EXISTS check_floor ON {{marks}};
    CREATE TRIGGER check_floor AFTER INSERT ON {{marks}} FOR EACH ROW EXECUTE FUNCTION {{schema}}.check_floor();
    DROP TRIGGER IF EXISTS keep_written ON {{marks}};
    CREATE TRIGGER keep_written BEFORE UPDATE OF written ON {{marks}}
        FOR EACH ROW WHEN (new.written IS NULL AND old.written IS NOT NULL) EXECUTE FUNCTION {{schema}}.keep_written();
END IF;
"""  # noqa: S608


def floor_in(error: psycopg.Error) -> Token | None:
    """Return the floor if the error is a rejection by the floor trigger, otherwise ``None``."""
    found = re.search(r"below the floor (\d+)", error.diag.message_detail or "")
    return Token(int(found[1])) if found and error.sqlstate == _STALE.sqlstate else None
