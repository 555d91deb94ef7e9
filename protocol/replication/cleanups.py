"""Remembers which replicas a user has deleted from our root. `retention.files.deleted_replicas` writes these records.

    spore/cleaned/STORE/KEY   meta name, through: the user deleted the replica of the version or snapshot with the
                              timestamp `through`. With 0, a user has asked for the file again.

The record belongs to the store, so it applies to all nodes on a shared root and not to a new machine with an old name.
Each node drops it without a tombstone once the artifact is gone, so a store has at most one for each kept artifact.
"""

from collections import deque
from dataclasses import replace
from itertools import takewhile

from protocol.clock import age_ms
from protocol.composites import artifact_name
from protocol.context import Context
from protocol.events import Declare
from protocol.names import INDEX_KIND, RESERVED_KIND, is_composite, path_key
from protocol.replication.lookups import indexes_of
from protocol.values import Hlc, Record, State, number_in, text_in

NAME, THROUGH = "name", "through"
NOTHING: Hlc = 0  # below the timestamp of every version
CLEANED = f"{RESERVED_KIND}/cleaned/"
KEPT_MS_MIN = 24 * 3600 * 1000  # the artifact's own record may arrive later, or a program may reuse its name
STORES_MAX = 16  # whose records are looked up when a version is dropped; the sweep finds those of other stores


class Cleanups:
    """Reads our store's clean-up records, including those that are being committed."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.exist = False  # most stores have none, and then need no lookups
        self._folder = f"{CLEANED}{ctx.store.hex()}"
        self._newest: dict[str, Hlc] = {}  # by stream, so that each of its parts need not list its snapshots

    def boot(self) -> None:
        self.exist |= bool(self.ctx.catalog.below(self._folder, 1))

    def forget_snapshots(self) -> None:
        """Empty the cache, because a snapshot may have been added or dropped."""
        self._newest.clear()

    def declaration(self, name: str, through: Hlc) -> Declare:
        return Declare(0, self._record_name(name), ((NAME, name), (THROUGH, through)))

    def name_in(self, record: Record) -> str:
        """Return the artifact that one of our store's clean-up records is about, or "" for any other record."""
        return text_in(record.meta, NAME) if record.name.startswith(self._folder) else ""

    def name_ended_by(self, record: Record) -> str:
        """Return the artifact whose clean-up in our store a record ends, or "" for any other record."""
        name = self.name_in(record)
        return name if name and not _through(record) else ""

    def record_of(self, name: str) -> Record | None:
        return self.ctx.current(self._record_name(name)) if self.exist else None

    def through(self, name: str) -> Hlc:
        """Return the timestamp of the last version or snapshot whose replica the user deleted."""
        return max(map(_through, self._in_force(name)), default=NOTHING)

    def must_repeat(self, name: str) -> bool:
        """Whether the newest record covers less than an earlier one in force, and this node wrote one of them."""
        records = self._in_force(name)
        is_author = any(record.origin == self.ctx.node for record in records)
        return is_author and _through(records[0]) < self.through(name)

    def repetition(self, name: str) -> Declare:
        """Repeat the clean-up in force directly above the newest record, so that a later request still ends it."""
        newest = self._in_force(name)[0]
        return replace(self.declaration(name, self.through(name)), hlc=newest.hlc + 1)

    def extends_own(self, record: Record) -> bool:
        """Whether a root peer's record covers more than the one that this node wrote last. It is never obsolete."""
        name = self.name_in(record)
        newest = self.record_of(name) if name else None
        if newest is None or newest.origin != self.ctx.node or record.origin == self.ctx.node:
            return False
        return NOTHING < self.through(name) < _through(record)

    def _in_force(self, name: str) -> list[Record]:
        """Return the newest record, and those of other root peers since the user last asked for the file.

        A node that was down finds its older replica missing, and records that before it has its root peers' records.
        """
        versions = self.ctx.versions(self._record_name(name)) if self.exist else []
        records = list(takewhile(_through, versions))
        return records[:1] + [record for record in records[1:] if record.origin != records[0].origin]

    def covers(self, record: Record) -> bool:
        """Whether the user deleted the replica of this or a later state."""
        return self.exist and record.hlc <= self.through(artifact_name(record.name))

    def is_unneeded(self, record: Record) -> bool:
        """Whether a clean-up covers all uses of a record. A newer snapshot may need any older part or index."""
        if not self.covers(record):
            return False
        if not is_composite(record.name):
            return True
        name = artifact_name(record.name)
        if name not in self._newest:
            self._newest[name] = max((index.hlc for index in self.indexes(name)), default=NOTHING)
        return self._newest[name] <= self.through(name)

    def has_ended_for(self, record: Record) -> bool:
        """Whether a version may return to a path that its user emptied, because it is newer or was asked for."""
        return self.record_of(record.name) is not None and not self.covers(record)

    def indexes(self, stream: str) -> list[Record]:
        return indexes_of(self.ctx, stream)

    def _record_name(self, name: str) -> str:
        return f"{self._folder}/{path_key(name)}"


class OutlivedCleanups:
    """Finds the clean-up records of all stores that retention may drop."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._folders: deque[str] = deque(maxlen=STORES_MAX)

    def names_for(self, dropped: Record) -> list[str]:
        """Return the clean-up records of a dropped version's artifact."""
        names = (f"{folder}/{path_key(artifact_name(dropped.name))}" for folder in self._folders)
        return list(filter(self.ctx.catalog.versions, names))

    def covers(self, cleanup: Record) -> bool:
        """Whether a clean-up is about an artifact that is gone. This also notes its store for `names_for`."""
        folder = cleanup.name.rpartition("/")[0]
        if folder not in self._folders:
            self._folders.append(folder)
        name = text_in(cleanup.meta, NAME)
        version = replace(cleanup, name=name, hlc=number_in(cleanup.meta, THROUGH) or cleanup.hlc)
        if not name or not (age_ms(cleanup.hlc, self.ctx.now_ms) > KEPT_MS_MIN or self.ctx.expired(version)):
            return False
        has_version = any(each.state is State.LIVE for each in self.ctx.versions(name))
        return not (has_version or self.ctx.catalog.below(f"{INDEX_KIND}/{name}", 1))


def _through(cleanup: Record) -> Hlc:
    return number_in(cleanup.meta, THROUGH, NOTHING)
