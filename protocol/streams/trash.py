"""The records with which `spore rm` deletes a run or a watched directory, and the snapshots that they hide.

    spore/deleted/STREAM/ID    one for each line of snapshots, and one for each job that wrote multi-host saves

A deletion names lines and jobs, and not snapshots, so it also hides those that its author did not know. The hidden
snapshots keep their records and copies until `deleting.purge` retires them.
"""

from dataclasses import asdict, dataclass, fields

from protocol.clock import stamp_ms
from protocol.composites import EPOCH_RECORDS_MAX, Meta, is_index, position_of
from protocol.context import Context
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.names import INDEX_KIND, called, is_composite, short_hash
from protocol.shares.records import is_shared
from protocol.values import Hlc, Record, State, number_in, sorted_meta, text_in, typed_fields

DELETED = f"{RESERVED_KIND}/deleted"
KEPT_MS = 24 * 3600 * 1000  # as long as the trash keeps a file
# In the meta of an index: its writer stops, or starts a new line, when it learns that its line is deleted.
OBEYS_MARK = ("obeys", 1)
# In the meta of a deletion from `spore rm --to`, whose trash does not expire: its snapshots count as retired ones.
RETIRES_MARK = ("retires", 1)


@dataclass(frozen=True, slots=True)
class Deletion:
    """The metadata of a deletion record. All records of one `spore rm` have the same `run` and `at_ms`."""

    run: str = ""  # the stream that the user named
    at_ms: int = 0
    until: Hlc = 0  # no snapshot that its author knew is later
    generation: int = 0  # the highest that its author knew; a new run starts above it
    undone: int = 0  # 1 after `spore undelete`
    copied: int = 0  # 1 after `spore undelete` has restored the snapshots under another name

    @staticmethod
    def of(record: Record | None) -> Deletion | None:
        """Parse a deletion record. A missing or malformed one deletes nothing."""
        if record is None or record.state is not State.LIVE:
            return None
        stated = typed_fields(record.meta, _FIELDS)
        return Deletion(**stated) if len(stated) == len(_FIELDS) else None

    def meta(self) -> Meta:
        return sorted_meta(asdict(self))

    def covers(self, index: Record) -> bool:
        """Whether a snapshot of the deleted line or job is deleted.

        A later snapshot stays if its writer may be unaware of the deletion for good, and so relies on it.
        """
        if self.undone:
            return False
        if index.hlc <= self.until or OBEYS_MARK in index.meta:
            return True
        saved_ms = number_in(index.meta, "saved_ms") if is_shared(index) else None
        return saved_ms is not None and saved_ms <= stamp_ms(self.until)


_FIELDS = fields(Deletion)


def line_deletion_name(stream: str, line: str) -> str:
    return f"{DELETED}/{stream}/{short_hash(line)}"


def deletion_name(index: Record) -> str:
    """Return the name of the record that deletes a snapshot's line, or a save's job."""
    stream = called(index.name)
    if is_shared(index):
        return line_deletion_name(top_of(stream), f"job {text_in(index.meta, 'job')}")
    return line_deletion_name(stream, text_in(index.meta, "line"))


def deleted_stream(name: str) -> str:
    """Return the stream in the name of a deletion record, or "" for any other name."""
    return name.removeprefix(f"{DELETED}/").rpartition("/")[0] if name.startswith(f"{DELETED}/") else ""


def top_of(stream: str) -> str:
    """Return the run that a stream would belong to. A run's name has no slash."""
    return "/".join(stream.split("/")[:2])


class Trash:
    """Reads the deletion records of one node's manifest."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._last: tuple[tuple[str, int, int], bool] | None = None  # the last result of `_hides_epoch`

    def deletion_of(self, index: Record) -> Deletion | None:
        """Return the deletion that hides a snapshot, if any."""
        if not index.name.startswith(f"{INDEX_KIND}/{WATCH_KIND}/"):
            return None
        deletion = Deletion.of(self.ctx.current(deletion_name(index)))
        return deletion if deletion is not None and deletion.covers(index) else None

    def hides(self, record: Record) -> bool:
        """Whether a record is a deleted snapshot, or a part of an epoch that has only deleted snapshots."""
        if not is_composite(record.name) or record.kind != WATCH_KIND:
            return False
        if is_index(record.name):
            return self.deletion_of(record) is not None
        return self._hides_epoch(f"{INDEX_KIND}/{called(record.name)}/{position_of(record.name).epoch}")

    def bars_recovery(self, index: Record) -> bool:
        """Whether a snapshot is deleted, and must not be offered or kept as a retired one."""
        record = self.ctx.current(deletion_name(index)) if self.hides(index) else None
        return record is not None and RETIRES_MARK not in record.meta

    def _hides_epoch(self, prefix: str) -> bool:
        """Cached for the current event, because an epoch may have thousands of parts."""
        key = (prefix, self.ctx.now_ms, self.ctx.last_durable)
        if self._last is None or self._last[0] != key:
            indexes = self.ctx.catalog.below(prefix, EPOCH_RECORDS_MAX)
            self._last = key, bool(indexes) and all(self.deletion_of(index) for index in indexes)
        return self._last[1]

    def is_line_deleted(self, stream: str, line: str) -> bool:
        deletion = Deletion.of(self.ctx.current(line_deletion_name(stream, line)))
        return deletion is not None and not deletion.undone

    def records(self, stream: str = WATCH_KIND) -> dict[str, Deletion]:
        """Return the deletions of a stream and of the streams below it, by the name of their record."""
        names = dict.fromkeys(r.name for r in self.ctx.catalog.below(f"{DELETED}/{stream}", EPOCH_RECORDS_MAX))
        parsed = {name: Deletion.of(self.ctx.current(name)) for name in names}
        return {name: deletion for name, deletion in parsed.items() if deletion is not None}

    def generation(self, stream: str) -> int:
        """Return the highest generation that was ever deleted under a name, or -1."""
        own = (each for name, each in self.records(stream).items() if deleted_stream(name) == stream)
        return max((deletion.generation for deletion in own), default=-1)
