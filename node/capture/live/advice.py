"""Says how to shorten a database's lag, given the way its program uses it."""

from enum import Enum, auto

from node.sqlite.header import is_wal_mode


class JournalUse(Enum):
    ROLLBACK_JOURNAL = auto()  # or none at all
    DELETED_WAL = auto()  # SQLite deletes the WAL whenever the last connection closes
    LASTING_WAL = auto()


def journal_use(header: bytes, has_wal: bool, earlier: JournalUse | None) -> JournalUse:
    """Classify a changing database. One that was seen without its WAL still has one whenever a worker is connected."""
    if not is_wal_mode(header):
        return JournalUse.ROLLBACK_JOURNAL
    if has_wal and earlier is not JournalUse.DELETED_WAL:
        return JournalUse.LASTING_WAL
    return JournalUse.DELETED_WAL


def advice_for(use: JournalUse | None) -> str:
    """Return the cause of a lag and its remedy. `use` is None if the agent reads the commits in time."""
    if use is None:
        return "its changes are waiting for their copies; `spore risk` says why"
    if use is JournalUse.ROLLBACK_JOURNAL:
        return "it is not in WAL mode, so each snapshot reads all of it; run `PRAGMA journal_mode=WAL` on it once"
    if use is JournalUse.DELETED_WAL:
        remedy = "keep one connection open in your program while its workers write"
        return f"its WAL is deleted whenever its last connection closes, so each snapshot reads all of it; {remedy}"
    return "the agent has not read its latest commits yet; `spore risk` says why"
