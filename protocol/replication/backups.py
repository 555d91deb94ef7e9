"""The versions that this node has verified in a bucket.

A node without peers can never replicate a version, so a verified backup takes the place of its replicas. The driver
reports backups with `BackupVerified` and retracts them with `BackupLost`. The core keeps them in memory only.
"""

from protocol.composites import INHERITED_MARK
from protocol.context import Context
from protocol.events import BackupLost, BackupVerified
from protocol.links.tables import forget_oldest
from protocol.names import called, is_composite
from protocol.values import OPEN_MARK, Record, RecordKey

BACKUPS_MAX = 500_000  # per bucket, about 100 MB; the oldest entry is forgotten, which only delays a deletion


class Backups:
    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._verified: dict[str, dict[RecordKey, None]] = {}

    def on_verified(self, event: BackupVerified) -> None:
        keys = self._verified.setdefault(event.bucket, {})
        for key in event.keys:
            keys[key] = None
            forget_oldest(keys, BACKUPS_MAX)

    def on_lost(self, event: BackupLost) -> None:
        if event.key is None:
            self._verified.pop(event.bucket, None)
        else:
            self._verified.get(event.bucket, {}).pop(event.key, None)

    def forget(self, key: RecordKey) -> None:
        """Forget a version that the manifest has dropped."""
        for keys in self._verified.values():
            keys.pop(key, None)

    def has(self, record: Record) -> bool:
        """Whether a bucket has this version. For a file that was still open, a later state of the file counts too.

        An inherited part is there if the part that it shares its content with is.
        """
        if self._verified and INHERITED_MARK in record.meta:
            sharers = (each for each in self.ctx.catalog.sharers(record.digest) if is_composite(each.name))
            meant = [record, *(each for each in sharers if called(each.name) == called(record.name))]
        else:
            versions = self.ctx.catalog.versions(record.name) if self._verified and OPEN_MARK in record.meta else ()
            meant = [record, *(v for v in versions if v.origin == record.origin and v.order > record.order)]
        return any(version.key in keys for keys in self._verified.values() for version in meant)
