"""The manifest's schema, as numbered steps: `user_version` counts how many of them a file has taken.

A released step is never edited: a change of the schema is a new step at the end. Types are checked by the
tables themselves, so that a row which reached us damaged is refused by name and not stored half.
"""

# ruff: noqa: S608 - steps are put together from this module's own text

from __future__ import annotations

import sqlite3

from protocol.errors import Code, SporeError

# Parts of several steps, as unchangeable as these.
_RECORDS = """CREATE TABLE records (
    name   TEXT    NOT NULL CHECK (typeof(name) = 'text'),
    hlc    INTEGER NOT NULL CHECK (typeof(hlc) = 'integer'),
    origin TEXT    NOT NULL CHECK (typeof(origin) = 'text'),
    digest BLOB    NOT NULL CHECK (typeof(digest) = 'blob' AND length(digest) = 32),
    blake3 BLOB    NOT NULL CHECK (typeof(blake3) = 'blob' AND length(blake3) = 32),
    size   INTEGER NOT NULL CHECK (typeof(size) = 'integer' AND size >= 0),
    mode   INTEGER NOT NULL CHECK (typeof(mode) = 'integer'),
    state  INTEGER NOT NULL CHECK (state IN (0, 1, 2)),
    scope  TEXT    NOT NULL CHECK (typeof(scope) = 'text'),
    meta   BLOB    NOT NULL CHECK (typeof(meta) = 'blob'),
    PRIMARY KEY (name, hlc, origin)
)"""
_BY_AGE = """CREATE INDEX records_by_age ON records (
    substr(name, 1, instr(name, '/') + max(instr(substr(name, instr(name, '/') + 1), '/') - 1, -1)), hlc
) WHERE state = 0;"""

_FIRST = f"""
CREATE TABLE facts (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;

{_RECORDS} WITHOUT ROWID;
CREATE INDEX records_live_by_digest ON records (digest) WHERE state = 0;

CREATE TABLE holdings (
    digest  BLOB    NOT NULL CHECK (typeof(digest) = 'blob' AND length(digest) = 32),
    node    TEXT    NOT NULL CHECK (typeof(node) = 'text'),
    store   BLOB    NOT NULL CHECK (typeof(store) = 'blob' AND length(store) = 16),
    seq     INTEGER NOT NULL CHECK (typeof(seq) = 'integer'),
    present INTEGER NOT NULL CHECK (present IN (0, 1)),
    PRIMARY KEY (digest, node, store)
) WITHOUT ROWID;

CREATE TABLE members (
    node           TEXT    PRIMARY KEY CHECK (typeof(node) = 'text'),
    seq            INTEGER NOT NULL CHECK (typeof(seq) = 'integer'),
    address        TEXT    NOT NULL,
    role           TEXT    NOT NULL,
    provider       TEXT    NOT NULL,
    domain         TEXT    NOT NULL,
    store          BLOB    NOT NULL CHECK (typeof(store) = 'blob' AND length(store) = 16),
    ephemeral      INTEGER NOT NULL CHECK (ephemeral IN (0, 1)),
    excluded       INTEGER NOT NULL CHECK (excluded IN (0, 1)),
    accepting      INTEGER NOT NULL CHECK (accepting IN (0, 1)),
    presence       INTEGER NOT NULL CHECK (presence IN (0, 1)),
    capacity_bytes INTEGER NOT NULL,
    used_bytes     INTEGER NOT NULL,
    at_risk_count  INTEGER NOT NULL,
    at_risk_bytes  INTEGER NOT NULL,
    policy_hash    TEXT    NOT NULL
) WITHOUT ROWID;

CREATE TABLE places (
    path     TEXT    PRIMARY KEY CHECK (typeof(path) = 'text'),
    digest   BLOB    NOT NULL CHECK (typeof(digest) = 'blob' AND length(digest) = 32),
    device   INTEGER NOT NULL,
    inode    INTEGER NOT NULL,
    size     INTEGER NOT NULL,
    mtime_ns INTEGER NOT NULL,
    private  INTEGER NOT NULL CHECK (private IN (0, 1))
) WITHOUT ROWID;
CREATE INDEX places_by_digest ON places (digest);

CREATE TABLE chunks (
    digest BLOB PRIMARY KEY CHECK (length(digest) = 32),
    leaves BLOB NOT NULL CHECK (typeof(leaves) = 'blob' AND length(leaves) % 32 = 0)
);

CREATE TABLE totals (kind TEXT PRIMARY KEY, artifacts INTEGER NOT NULL, bytes INTEGER NOT NULL) WITHOUT ROWID;

CREATE TABLE quarantine (id INTEGER PRIMARY KEY, row TEXT NOT NULL UNIQUE, reason TEXT NOT NULL);
"""

_SKETCH = """
CREATE TABLE sketch (id INTEGER PRIMARY KEY CHECK (id = 1), frame BLOB NOT NULL);
CREATE TABLE unsketched (id INTEGER PRIMARY KEY, added BLOB NOT NULL, removed BLOB NOT NULL);
CREATE INDEX records_gone ON records (state) WHERE state <> 0;
DELETE FROM facts WHERE key = 'fold';
"""

# What we published for others may go again, a user's own file may not: of older rows nobody can tell, so they stay.
# The index answers `age`: the newest version below each kind and first folder (or origin), without reading the others.
_POLICY = f"""
ALTER TABLE places ADD COLUMN published INTEGER NOT NULL DEFAULT 0 CHECK (published IN (0, 1));
{_BY_AGE}
"""

# With the size in it the index alone tells how much is held: an eighth of the time that reading the places takes.
_SIZES = """
DROP INDEX places_by_digest;
CREATE INDEX places_by_digest ON places (digest, size);
"""

# Withdrawn holdings go after as long as tombstones do; the index finds them by age, and has no others.
_WITHDRAWN = """
CREATE INDEX holdings_withdrawn ON holdings (seq) WHERE present = 0;
"""

# Digests scatter: nearly every new record changes another page of their index. Its entries carried the whole digest and
# the record's key, and now carry 8 bytes and a row number, so that far fewer pages have them all. A million records
# are put in half the time, and take 270 MB instead of 345 in a new file; one that was there keeps its size.
_SHORT_DIGESTS = f"""
ALTER TABLE records RENAME TO keyed;
DROP INDEX records_live_by_digest;
DROP INDEX records_gone;
DROP INDEX records_by_age;
{_RECORDS};
INSERT INTO records SELECT name, hlc, origin, digest, blake3, size, mode, state, scope, meta FROM keyed
    ORDER BY name, hlc, origin;
DROP TABLE keyed;
CREATE INDEX records_live_by_digest ON records (substr(digest, 1, 8)) WHERE state = 0;
CREATE INDEX records_gone ON records (state) WHERE state <> 0;
{_BY_AGE}
"""

MIGRATIONS: tuple[str, ...] = (_FIRST, _SKETCH, _POLICY, _SIZES, _WITHDRAWN, _SHORT_DIGESTS)


class SchemaTooNewError(SporeError):
    """The file was written by a later release; one sentence says what to do."""

    code = Code.FORMAT_TOO_NEW


def steps_taken(connection: sqlite3.Connection) -> int:
    """How many steps the file has taken, 0 for a new one. Raises `SchemaTooNewError`; changes nothing."""
    taken = int(connection.execute("PRAGMA user_version").fetchone()[0])
    if taken > len(MIGRATIONS):
        raise SchemaTooNewError(
            f"the manifest was written by a newer spore (schema {taken}, this one knows {len(MIGRATIONS)}): "
            "upgrade spore on this node"
        )
    return taken


def migrate(connection: sqlite3.Connection) -> None:
    """Take every step that the file has not taken yet, each in a transaction of its own.

    Raises `SchemaTooNewError`, and `sqlite3.Error` as SQLite reports it (that step then is not taken).
    """
    for number in range(steps_taken(connection), len(MIGRATIONS)):
        try:
            # executescript runs many statements as they stand, so the transaction is part of the script.
            connection.executescript(f"BEGIN IMMEDIATE;{MIGRATIONS[number]};PRAGMA user_version={number + 1};COMMIT;")
        except BaseException:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            raise
