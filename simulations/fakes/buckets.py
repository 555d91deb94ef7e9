"""Uploads from simulated nodes to the fleet's bucket, and objects that disappear from it.

The bucket's contents are in the oracle, which counts them as real copies. As in the agent, the core takes no part in an
upload: it hears of the result through `BackupVerified` and `BackupLost`.
"""

from dataclasses import replace

from protocol.events import BackupLost, BackupVerified
from protocol.fleet import LIVE, ExternalStorage, Fleet
from protocol.names import called, is_composite
from protocol.retention import backup_controls, backup_retention
from protocol.retention.backup_retention import Backup, Document, PartObject
from protocol.retention.collector.buckets import BackupSpace
from protocol.values import Record, RecordKey
from simulations.engine.rng import between
from simulations.fakes.process import SimProcess

COMMIT_POLL_MS = 20  # as in `node.backup.streams.copier`
BUCKET = "s3://simulated"
UPLOAD_MS = (50, 4_000)
FAILURE_CHANCE = 0.2  # per attempt; a failed upload is retried


def with_bucket(fleet: Fleet) -> Fleet:
    """Return the cluster config with a bucket that continuously backs up all artifacts."""
    return replace(fleet, routing=replace(fleet.routing, allowed_external_storage=(ExternalStorage(BUCKET, "", LIVE),)))


class Uploader:
    """Uploads the versions that one machine accepted. `verified` lists the finished ones and survives restarts."""

    def __init__(self, node: SimProcess) -> None:
        self.node = node
        self.verified: dict[RecordKey, None] = {}

    def boot(self, pending: list[Record]) -> tuple[BackupVerified, ...]:
        """Resume the bucket uploads of unreplicated versions after a restart, and return those already verified."""
        for record in pending:
            self.accepted(record)
        verified = tuple(record.key for record in pending if record.key in self.verified)
        verified += tuple(key for key in self.verified if is_composite(key.name))
        return (BackupVerified(BUCKET, verified),) if verified else ()

    def accepted(self, record: Record) -> None:
        if self.node.env.has_bucket and record.key not in self.verified:
            self.node.later(between(self.node.random, *UPLOAD_MS), self._upload, record)

    def _upload(self, record: Record) -> None:
        node = self.node
        if node.disk.catalog.record(record.key) is None:
            return
        if is_composite(record.name):
            self._upload_stream(called(record.name))
            return
        if not node.reads(record.digest):
            return
        if node.random.random() < FAILURE_CHANCE:
            self.accepted(record)
            return
        node.env.oracle.bucket[record.key] = record
        node.crash_point("crash_after_upload")
        self.verified[record.key] = None
        node.count_hit("backed_up")
        node.handle(BackupVerified(BUCKET, (record.key,)))

    def _upload_stream(self, stream: str) -> None:
        """Upload each snapshot whose parts are here or in the bucket. Its records count only together."""
        node, oracle = self.node, self.node.env.oracle
        for index in node.core.streams.snapshots(stream):
            records = [] if index.origin != node.name else node.core.streams.whole(index) or []
            new = [record for record in records if record.key not in self.verified]
            if new and all(oracle.in_bucket(record.digest) or node.reads(record.digest) for record in new):
                oracle.bucket |= {record.key: record for record in new}
                oracle.documents[index.name] = tuple(records)
                oracle.retired_ms.pop(index.name, None)
                node.crash_point("crash_after_upload")
                self.verified |= dict.fromkeys(record.key for record in new)
                node.count_hit("snapshot_backed_up")
                node.handle(BackupVerified(BUCKET, tuple(record.key for record in new)))
        self._prune(stream)

    def _prune(self, stream: str) -> None:
        """Delete the documents and parts of a stream that the backup's rules no longer keep."""
        if backup_controls.is_committing(self.node.core.streams, stream):
            self.node.later(COMMIT_POLL_MS, self._prune, stream)
            return
        oracle, epochs = self.node.env.oracle, self.node.core.streams.epochs(stream)
        stored = [r for r in oracle.bucket.values() if is_composite(r.name) and called(r.name) == stream]
        objects = {record.digest.hex(): PartObject(record.digest.hex(), record.digest, 0) for record in stored}
        documents = []
        for name, records in oracle.documents.items():
            keys = frozenset(record.digest.hex() for record in records)
            if called(name) == stream:
                is_complete = keys <= objects.keys()
                since_ms = oracle.retired_ms.get(name, 0)
                state = is_complete, is_complete and not since_ms, since_ms > 0, since_ms
                documents.append(Document(name, records, keys, *state))
        documents.sort(key=lambda document: document.index.order, reverse=True)
        backup = Backup(tuple(documents), tuple(objects.values()))
        surplus = backup_retention.surplus_documents(epochs, backup)
        for spared in backup_retention.spared_documents(self.node.core.streams, backup, surplus, BackupSpace()):
            oracle.retired_ms.setdefault(spared.key, self.node.core.ctx.now_ms)
            surplus.remove(spared.key)
        parts = backup_retention.surplus_parts(epochs, backup, surplus, (), 0)
        for name in surplus:
            self.node.count_hit("backup_pruned")
            del oracle.documents[name]
        for record in stored:
            if record.digest.hex() in parts:
                del oracle.bucket[record.key]

    def lose(self, everything: bool) -> None:
        """Delete one or all of this node's objects from the bucket. The node notices at once and uploads again."""
        node, oracle = self.node, self.node.env.oracle
        keys = [key for key in self.verified if key in oracle.bucket]
        if not keys or not node.up or node.stalled:
            return
        lost = keys if everything else [node.random.choice(keys)]
        if is_composite(lost[0].name) and not everything:  # parts with the same content share one object
            lost = [key for key in keys if oracle.bucket[key].digest == oracle.bucket[lost[0]].digest]
        for key in lost:
            del self.verified[key]
            self.accepted(oracle.lose_backup(key))
        node.count_hit("backup_lost")
        for each in [None] if everything else lost:
            node.handle(BackupLost(BUCKET, each))
