"""Receives speculative uploads on a simulated node, as `storage.blobstore.speculative` does."""

from protocol.chunks import CHUNK_BYTES
from protocol.names import kind_in
from protocol.replication.speculative import LEASE_SECONDS, Waste, are_alike, is_like, proved
from protocol.retention.versions.series import series_of
from protocol.values import Digest, NodeId, Record
from simulations.engine.contents import Chunks
from simulations.engine.disks import SpeculativeUpload
from simulations.fakes.process import SimProcess

PROBED_CHUNKS = 8  # compared with the previous save
RENEW_MS = 5_000


class SimSpeculativeReceiver:
    """Stores chunks of files that other nodes are still writing. A restart discards them."""

    def __init__(self, node: SimProcess) -> None:
        self.node = node
        self._kept = node.store.uploads
        self._kept.clear()

    def take(self, origin: NodeId, number: int, name: str, index: int, chunk: bytes) -> None:
        """Start an upload if `index` is -1; else store one of its chunks."""
        node, key = self.node, (origin, number)
        upload, fits = self._kept.get(key), node.blobstore.is_ample(2 * CHUNK_BYTES)
        allowed = node.blobstore.waste.get(origin, Waste()).allows_more(node.blobstore.seconds())
        if index < 0 and fits and self._takes(kind_in(name)) and allowed:
            self._kept[key] = SpeculativeUpload(name, self.node.blobstore.seconds())
            self._expire(key)
        elif upload is not None:
            upload.chunks[index] = chunk
            if not fits or (len(upload.chunks) == PROBED_CHUNKS and self._is_as_before(upload)):
                node.count_hit("guess_refused")
                self.node.blobstore.drop_upload(key)

    def keep(self, origin: NodeId, numbers: list[int]) -> list[int]:
        """Renew the leases of a sender's uploads in `numbers` and drop its others. Return the ones that exist here."""
        for key in [key for key in self._kept if key[0] == origin]:
            self._kept[key].heard_seconds = self.node.blobstore.seconds()
            if key[1] not in numbers:
                self.node.count_hit("guess_withdrawn")
                self.node.blobstore.drop_upload(key)
        return [number for number in numbers if (origin, number) in self._kept]

    def fill(self, record: Record, chunks: Chunks) -> None:
        """Reuse the chunks that were uploaded early for an artifact, once its chunk hashes arrive and confirm them."""
        alike = [
            key for key, upload in self._kept.items() if key[0] == record.origin and is_like(upload.chunks, chunks)
        ]
        if alike:
            upload = self._kept.pop(max(alike, key=lambda key: len(self._kept[key].chunks)))
            right = proved(upload.chunks, chunks)
            self.node.blobstore.staged[record.digest].take({index: upload.chunks[index] for index in right})
            self.node.count_hit("guess_used" if len(right) == len(upload.chunks) else "guess_partly_wrong")

    def _takes(self, kind: str) -> bool:
        node = self.node
        barred = node.core.inbound.stopping or node.core.ctx.excluded or node.store.shared
        return not barred and node.env.fleet.receives(node.name, kind)

    def _is_as_before(self, upload: SpeculativeUpload) -> bool:
        env = self.node.env
        older = env.chunks.get(delta_base(self.node, upload.name), ())
        before = b"".join(older[index] for index in upload.chunks if index < len(older))
        return are_alike(before, b"".join(upload.chunks.values()))

    def _expire(self, key: tuple[NodeId, int]) -> None:
        if key in self._kept and self.node.blobstore.seconds() - self._kept[key].heard_seconds > LEASE_SECONDS:
            self.node.count_hit("guess_expired")
            self.node.blobstore.drop_upload(key)
        elif key in self._kept:
            self.node.later(RENEW_MS, self._expire, key)


def delta_base(node: SimProcess, name: str, but: Digest = b"") -> Digest:
    """Return a stored digest to diff against: a version of this name, else its run's latest step; or b""."""
    catalog, series = node.disk.catalog, series_of(name)
    numbered = [(series_of(other), other) for other in catalog.tables.names] if series else []
    steps = [(found[1], other) for found, other in numbered if found and series and found[0] == series[0]]
    for each in (name, *(other for _, other in sorted(steps, reverse=True))):
        for version in catalog.versions(each):
            if version.digest != but and version.digest in node.env.chunks and node.store.holds(version.digest):
                return version.digest
    return b""
