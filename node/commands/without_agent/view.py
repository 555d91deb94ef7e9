"""Presents a reader's records as the manifest of a node without peers, in memory. Its core never handles an event."""

from collections.abc import Sequence
from pathlib import Path

from node.agent.api.unordered import ReadChunks
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows.errors import usage_errors
from node.commands.workflows.offline_views import records_view
from node.reader.backups.layout import folder_of
from node.reader.store import NoStoreError, Reader
from node.reader.unnamed import unnamed_snapshots
from protocol.errors import Code, Reason
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.names import OWN_FOLDER, called, folder_name, is_composite
from protocol.streams.lease_record import LEASES, Lease
from protocol.streams.order import result_of, snapshots_of
from protocol.streams.output import is_output
from protocol.streams.summary import Summary, short_name, stream_of
from protocol.values import NO_DIGEST, Record, State


class StoreView:
    """The names and versions in some directories. One thread at a time may use it. Raises CommandError."""

    LACKS_PARTS = Reason(Code.FILE_MISSING, "its newest snapshot lacks parts; add other holders' roots with --store")
    state = ""  # of the run whose output is read, if more of it can arrive

    def __init__(self, directories: Sequence[Path]) -> None:
        with usage_errors(NoStoreError):
            self._use(Reader(directories))

    def _use(self, reader: Reader) -> None:
        self.reader = reader
        self._unnamed = unnamed_snapshots(self.reader)
        self._records = [*self.reader.records.values(), *(record for each in self._unnamed for record in each)]
        stored = {record.digest for record in self._records if not reader.is_lost(record.digest)}
        self.streams = records_view([*self._records, *self._default_leases()], stored)

    def _default_leases(self) -> list[Record]:
        """Return a lease for every directory, so that `spore runs` lists it. Any real lease outranks it."""
        indexes = {called(each.name): each for each in self._records if Summary.of(each).line}
        leases = []
        for stream, index in indexes.items():
            summary = Summary.of(index)
            lease = Lease("watched" if summary.watch and not summary.command else "unknown", "")
            name = LEASES + short_name(stream)
            leases.append(Record(name, 0, index.origin, NO_DIGEST, NO_DIGEST, 0, meta=lease.meta()))
        return leases

    def directories(self) -> list[str]:
        """Return the names of the runs and watched directories."""
        return [short_name(name) for name in self.streams.names(WATCH_KIND, shared=False) if not is_output(name)]

    def names(self) -> list[str]:
        """Return all full names, of which some may have no version left."""
        return sorted({called(record.name) for record in self._records if record.kind != RESERVED_KIND})

    def versions(self, name: str) -> list[Record]:
        """Return the snapshots and plain versions of a full name, the current one first."""
        if name.startswith(f"{WATCH_KIND}/"):
            return snapshots_of(self.streams, name) or self.streams.snapshots(name)
        versions = self.streams.snapshots(name)
        for record_name in (name, folder_name(name)):
            for record in self.streams.ctx.versions(record_name):
                if record.state is not State.LIVE:
                    break
                versions.append(record)
        return sorted(versions, key=lambda record: record.order, reverse=True)

    def parts_of(self, version: Record) -> list[Record] | None:
        """Return the records of all of a version's content. None if one is missing."""
        return self.streams.whole(version) if is_composite(version.name) else [version]

    def may_be_whole(self, version: Record) -> bool:
        """Whether a version has all its parts, and no read has found one damaged."""
        records = self.parts_of(version)
        return records is not None and not any(self.reader.is_lost(record.digest) for record in records)

    def require_outside(self, target: Path) -> None:
        """Refuse a destination that would change a store, which may have the only copy."""
        real = target.resolve()
        for root in map(Path.resolve, self.reader.roots):
            if real == root or real.is_relative_to(root / OWN_FOLDER):
                raise CommandError(f"{target} belongs to the store; restore to another directory", EXIT_USAGE)

    def chunk_reader(self, record: Record) -> ReadChunks | None:
        """Return the function that downloads a large part's chunks in any order, if a bucket has that part."""
        return None

    def gap(self, name: str) -> str:
        """Return why the descriptions of a full name may be incomplete, or ""."""
        for path, trouble in self.reader.troubles.items():
            if folder_of(name) in str(path):
                return f"{path}: {trouble}"
        return self.reader.gap

    def doubt(self, name: str) -> str:
        """Return why the first snapshot of a run or a watched directory may not be the current one, or ""."""
        stream = stream_of(name)
        snapshots = snapshots_of(self.streams, name)
        if any(records[-1] in snapshots for records in self._unnamed):
            return ""
        if gap := self.gap(stream):
            return gap
        result = result_of(self.streams, name)
        if result is not None and all(Summary.of(index).generation <= result.generation for index in snapshots):
            is_described = self.streams.at(stream, result.position) is not None
            return "" if is_described else "the snapshot with which it ended has no description"
        for *_, index in self._unnamed:
            if all(known.hlc < index.hlc for known in snapshots):
                return f"{short_name(called(index.name))} is newer, and may belong to it"
        return ""
