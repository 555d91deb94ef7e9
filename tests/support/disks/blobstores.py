"""Helpers for blob store tests: records for given content, an in-memory manifest, and a store in a directory."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

from protocol.chunks import CHUNK_BYTES, Hasher
from protocol.effects import Publication
from protocol.values import NO_DIGEST, Digest, OfferItem, Place, Record
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.disk_space import DiskLimits, DiskSpace, DiskUsage
from storage.blobstore.hooks import BlobStoreHooks
from storage.blobstore.locations import BlobStoreLookups, Places
from storage.blobstore.publication import Outcome
from storage.blobstore.store import open_store
from storage.errors import StoreError
from storage.files import FileLayer

TIB = 1 << 40

NO_LOOKUPS = BlobStoreLookups(  # of an empty manifest
    places_of=lambda digest: (),
    place_at=lambda path: None,
    inline_of=lambda digest: None,
    load_leaves=lambda digest: None,
    save_leaves=lambda digest, leaves: None,
    versions_of=lambda name: (),
    chunk_lists=tuple,
    is_recorded=lambda digest: False,
    numbered_near=lambda name, beginning, ending: (),
    catalog=None,
    records_of=lambda name: (),
)
NO_HOOKS = BlobStoreHooks(
    on_withdrawn=lambda place, why: None,
    on_damaged=lambda place, why: None,
    on_recognised=lambda place, now: None,
    on_set_aside=lambda path, entry: None,
    on_private=lambda paths, is_durable: None,
    while_hashed=lambda path, size: nullcontext(),
    awaits_version=lambda file: False,
    keeps_as_written=lambda file: False,
    recognise_derived=lambda path: False,
    vacate=lambda path: False,
    is_read_only=lambda path: False,
)


def empty_places() -> Places:
    return Places(
        NO_LOOKUPS,
        NO_HOOKS,
        prove=lambda place: None,
        release=lambda path: None,
        stays_replica=lambda replica, file: True,
    )


def some_bytes(size: int, seed: int = 1) -> bytes:
    return Random(f"{size} {seed}").randbytes(size)


def record_of(content: bytes, name: str = "model/best.pth", hlc: int = 1, mode: int = 0o644, **more: object) -> Record:
    digest, plain, _ = hashed(content)
    return Record(name, hlc, "origin", digest, plain, len(content), mode, **more)  # type: ignore[arg-type]


def hashed(content: bytes) -> tuple[Digest, Digest, list[Digest]]:
    hasher = Hasher()
    hasher.update(content)
    return hasher.finish()


def chunks_of(content: bytes) -> list[bytes]:
    return [content[at : at + CHUNK_BYTES] for at in range(0, len(content), CHUNK_BYTES)]


@dataclass
class Manifest:
    """An in-memory stand-in for the manifest and the WAL."""

    places: dict[str, Place] = field(default_factory=dict)
    inline: dict[Digest, bytes] = field(default_factory=dict)
    leaves: dict[Digest, tuple[Digest, ...]] = field(default_factory=dict)
    versions: dict[str, tuple[Digest, ...]] = field(default_factory=dict)
    recorded: set[Digest] = field(default_factory=set)
    records: list[Record] = field(default_factory=list)  # newest first

    def commit(self, outcome: Outcome) -> None:
        for _, place in outcome.done:
            self.places[place.path] = place
        for _, place in outcome.moved:
            self.places[place.path] = place

    def lookups(self) -> BlobStoreLookups:
        return BlobStoreLookups(
            catalog=None,
            places_of=lambda digest: tuple(p for _, p in sorted(self.places.items()) if p.digest == digest),
            place_at=self.places.get,
            inline_of=self.inline.get,
            load_leaves=self.leaves.get,
            save_leaves=self.leaves.__setitem__,
            versions_of=lambda name: self.versions.get(name, ()),
            chunk_lists=lambda: [(digest, b"".join(leaves)) for digest, leaves in sorted(self.leaves.items())],
            records_of=lambda name: [record for record in self.records if record.name == name],
            is_recorded=self.recorded.__contains__,
            numbered_near=lambda name, beginning, ending: [
                other
                for other in self.versions
                if other != name and other.startswith(beginning) and other.endswith(ending)
            ],
        )


def failing_once(call: Callable[[], object]) -> bool:
    """Return whether a call failed, and check that its error message is one line."""
    try:
        call()
    except StoreError as error:
        message = str(error)
        assert message
        assert "\n" not in message
        assert "Errno" not in message
        return True
    return False


def empty_disk() -> DiskUsage:
    return DiskUsage(0, TIB)


class Bench:
    """A blob store in `folder/files`, with its parts exposed for tests."""

    def __init__(
        self,
        folder: Path,
        files: FileLayer | None = None,
        manifest: Manifest | None = None,
        usage: Callable[[], DiskUsage | None] = empty_disk,
        limits: DiskLimits | None = None,
        node: str = "here",
        shared: bool = False,
        on_recognised: Callable[[Place, Place], None] = NO_HOOKS.on_recognised,
        **more: object,
    ) -> None:
        self.root = folder / "files"
        self.files = files or FileLayer()
        self.manifest = manifest or Manifest()
        self.withdrawn: list[tuple[Place, str]] = []
        self.space = DiskSpace(limits or DiskLimits(min_free_bytes=0), usage)
        self.store = open_store(self.root, node, self.files, shared)
        self.awaits_version = NO_HOOKS.awaits_version  # a test may replace these two
        self.keeps_as_written = NO_HOOKS.keeps_as_written
        hooks = replace(
            NO_HOOKS,
            on_withdrawn=self._note_withdrawn,
            on_damaged=self._note_withdrawn,
            on_recognised=on_recognised,
            awaits_version=lambda file: self.awaits_version(file),  # noqa: PLW0108
            keeps_as_written=lambda file: self.keeps_as_written(file),  # noqa: PLW0108
        )
        self.blobstore = BlobStore(
            self.store,
            self.space,
            self.manifest.lookups(),
            hooks,
            files=self.files,
            **more,  # type: ignore[arg-type]
        )

    def _note_withdrawn(self, place: Place, why: str) -> None:
        self.withdrawn.append((place, why))

    def write(self, relpath: str, content: bytes) -> Path:
        path = self.root / relpath
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        return path

    def arrive(self, content: bytes, record: Record | None = None, transfer: int = 1) -> Record:
        """Write a complete artifact to staging."""
        record = record or record_of(content)
        assert self.blobstore.reserve(transfer, [OfferItem(record)]).refused == ("",)
        partial = self.blobstore.partial(record)
        try:
            if len(content) > CHUNK_BYTES:
                partial.set_leaves(hashed(content)[2])
            for index, chunk in enumerate(chunks_of(content) or [b""]):
                partial.write_chunk(index, chunk)
            assert partial.complete
        finally:
            partial.close()
        return record

    def publish(
        self, record: Record, path: str | None = "models/best.pth", over: Digest = NO_DIGEST, beside: str | None = None
    ) -> Outcome:
        """Publish one record and commit the outcome."""
        outcome = self.blobstore.publish([Publication(record, path, over, beside)])
        self.manifest.commit(outcome)
        return outcome

    def read(self, digest: Digest) -> bytes | None:
        blob = self.blobstore.open_blob(digest)
        if blob is None:
            return None
        try:
            content = bytearray(blob.size)
            blob.read_into(memoryview(content), 0)
            blob.check()
            return bytes(content)
        finally:
            blob.close()

    def staged(self) -> list[str]:
        return sorted(path.name for path in self.store.staging.iterdir())


OLD, NEW = some_bytes(2 * CHUNK_BYTES, 1), some_bytes(2 * CHUNK_BYTES + 5, 2)
