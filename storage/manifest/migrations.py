"""The manifest's schema as numbered migrations. `user_version` counts the migrations that a file has had.

Never edit a released migration; append a new one. The tables check their column types, so a corrupt row is rejected as
a whole.
"""

# ruff: noqa: S608 - steps are put together from this module's own text

import sqlite3

from protocol.errors import Code, SporeError

# Used by several migrations, so never edit these either.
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

# Replicas may be evicted, but users' files may not. Existing rows cannot be told apart, so they count as users' files.
# The index serves `age`: it finds the newest version below each kind and first directory (or origin).
_POLICY = f"""
ALTER TABLE places ADD COLUMN published INTEGER NOT NULL DEFAULT 0 CHECK (published IN (0, 1));
{_BY_AGE}
"""

# With the size in the index, summing the stored bytes takes an eighth of the time.
_SIZES = """
DROP INDEX places_by_digest;
CREATE INDEX places_by_digest ON places (digest, size);
"""

# Withdrawn holdings expire like tombstones. This partial index finds them by age.
_WITHDRAWN = """
CREATE INDEX holdings_withdrawn ON holdings (seq) WHERE present = 0;
"""

# Digests are random, so nearly every insert changes another index page. An entry now has 8 digest bytes and a rowid
# instead of the whole digest and key. A million records are inserted in half the time, and take 270 MB instead of 345
# MB in a new file. An existing file does not shrink.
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

# Expiry reads a kind's oldest records. This index is no numbered migration, so an older release still opens the file,
# and SQLite maintains the index there too. Rename it if you change an expression.
KIND_PREFIX = (
    "substr(name, 1, instr(name, '/') + "
    "CASE WHEN substr(name, 1, instr(name, '/')) IN ('spore-folder/', 'spore-index/') "
    "THEN instr(substr(name, instr(name, '/') + 1), '/') ELSE 0 END)"
)
WRITTEN_MS = "(CASE WHEN hlc < 17179869184 THEN hlc * 1000 ELSE hlc >> 16 END)"  # as `protocol.clock.written_ms`
_BY_TIME = f"CREATE INDEX IF NOT EXISTS records_by_time ON records ({KIND_PREFIX}, {WRITTEN_MS}) WHERE state = 0"


class SchemaTooNewError(SporeError):
    """A newer release wrote the file."""

    code = Code.FORMAT_TOO_NEW


def steps_taken(connection: sqlite3.Connection) -> int:
    """Return the number of applied migrations, 0 for a new file. Raises `SchemaTooNewError`; changes nothing."""
    taken: int = connection.execute("PRAGMA user_version").fetchone()[0]
    if taken > len(MIGRATIONS):
        raise SchemaTooNewError(
            f"the manifest was written by a newer spore (schema {taken}, this one knows {len(MIGRATIONS)}): "
            "upgrade spore on this node"
        )
    return taken


def migrate(connection: sqlite3.Connection) -> None:
    """Apply the missing migrations, each in its own transaction. Raises `SchemaTooNewError` or `sqlite3.Error`."""
    for number in range(steps_taken(connection), len(MIGRATIONS)):
        try:
            # executescript opens no transaction, so the script must.
            connection.executescript(f"BEGIN IMMEDIATE;{MIGRATIONS[number]};PRAGMA user_version={number + 1};COMMIT;")
        except BaseException:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            raise
    connection.execute(_BY_TIME)
