"""The table of an `Outbox`, for the migration."""

from __future__ import annotations

from typing import Final

TABLE: Final = """\
-- Outbox entries. Times are UTC, and sent is the delivery time. After a failure, due is the time of the next attempt,
-- or the year 9999 for a dead letter, and later entries of the resource wait.
CREATE TABLE IF NOT EXISTS zkfence_outbox (
    id       bigint unsigned NOT NULL AUTO_INCREMENT PRIMARY KEY,
    `key`    char(36) CHARACTER SET ascii NOT NULL UNIQUE,
    resource varbinary(255) NOT NULL,
    body     longblob NOT NULL,
    added    datetime(6) NOT NULL,
    tries    integer NOT NULL DEFAULT 0,
    error    text,
    due      datetime(6),
    sent     datetime(6),
    answer   longblob,
    KEY waiting (sent),
    KEY failed (due, resource)
) ENGINE = InnoDB;
"""
