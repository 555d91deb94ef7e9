"""`BlobStore`, the facade for all operations on the content of artifacts.

It ingests local files, receives and publishes chunks, opens stored content and deletes it. The core makes all placement
decisions. Methods block and may be called from any thread except the event loop's. They raise `StoreError`.
"""

# ruff: noqa: PLW0108 - two lambdas refer to an object that is built later

import time
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from protocol.chunks import CHUNK_BYTES, chunk_count, chunk_digest, overlap
from protocol.effects import Entry, PrivateCopy, Publication, Referenced
from protocol.errors import reason_of
from protocol.fleet import GIB, MIB
from protocol.names import is_folder, is_folder_path, is_held
from protocol.replication.user_files import stays_replica
from protocol.values import ChunkRange, Digest, OfferItem, Place, Record
from protocol.wire.codec import STRIPES_MAX
from storage.archive.tree import Tree
from storage.blobstore.appends import Appends
from storage.blobstore.blobs import Blob, FileBlob, InlineBlob, PartialBlob, whole, write_blob
from storage.blobstore.claims import Claims
from storage.blobstore.delta_base import DeltaBases
from storage.blobstore.delta_base_cache import DeltaBaseCache
from storage.blobstore.detaching import detach
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.file_io import Pace, has_file, hash_file
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.folder_ingest import FolderSpool
from storage.blobstore.folder_publication import FolderPublisher
from storage.blobstore.held_space import HeldSpace
from storage.blobstore.hooks import BlobStoreHooks
from storage.blobstore.ingest import Accepted, Spool
from storage.blobstore.locations import BlobStoreLookups, Places
from storage.blobstore.originals import OriginalFiles
from storage.blobstore.outside import OutsideFile, OutsideSpool
from storage.blobstore.partials import Chunk, ChunkedPartial, Partial
from storage.blobstore.private import PrivateFiles
from storage.blobstore.publication import Outcome, Publisher, QuickCheck
from storage.blobstore.remains import read_remains
from storage.blobstore.removal import Removal
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.reuse import Reuse
from storage.blobstore.revalidation import Confidence, Revalidator
from storage.blobstore.safe_paths import StatSignature, looks_like, signature_of
from storage.blobstore.set_aside import move_to_trash
from storage.blobstore.shared_root import SharedRoot
from storage.blobstore.speculative import SpeculativeStaging
from storage.blobstore.spooling import Stream
from storage.blobstore.staged_bytes import parts_of
from storage.blobstore.staging import NOTHING_MISSING, Reservation, Staging
from storage.blobstore.store import Store
from storage.blobstore.trash import Dropped, Trash
from storage.blobstore.trees import Trees, hash_blob
from storage.blobstore.unpacking import Unpacking
from storage.errors import StorageFailedError, StoreError, storage_errors
from storage.files import FileLayer, opened
from storage.portable.no_follow import FILE_FLAGS

PROVE_SECONDS = 2.0  # a peer's request starts to hash copied files for this long; the scrubber hashes the others


class BlobStore:
    """The content store of one node."""

    def __init__(
        self,
        store: Store,
        space: DiskSpace,
        lookups: BlobStoreLookups,
        hooks: BlobStoreHooks,
        *,
        files: FileLayer | None = None,
        copy_max_bytes: int = 64 * MIB,
        staging_bytes_max: int = 64 * GIB,
        quick_check: QuickCheck | None = None,
    ) -> None:
        self.store = store
        self.space = space
        self._lookups = lookups
        self._files = files or FileLayer()
        self._staging_bytes_max = staging_bytes_max
        self._hooks = hooks
        links = ReplicaLinks(store, self._files)
        # The revalidator is built on the next two objects, so their lambdas find it when they are called.
        self._places = Places(
            lookups,
            hooks,
            prove=lambda place: self.revalidator.proved(place),
            release=links.release,
            stays_replica=partial(stays_replica, belongs_to_agent=links.belongs_to_agent),
        )
        claims = Claims(store, self._files)
        self.trees = Trees(
            store,
            self._files,
            self._places,
            claims,
            lambda place, why: self.revalidator.withdraw_if_present(place, why),
        )
        self.revalidator: Revalidator = Revalidator(
            store, self._files, lookups, self._places, self.trees, self._end, links
        )
        self._reuse = Reuse(self._lookups, self.open_blob)
        self.delta_bases = DeltaBases(self._lookups, self.open_blob, DeltaBaseCache(store, self._lookups.is_recorded))
        self._staging = Staging(
            store.staging, self._files, lambda new: self.speculative_uploads.fill(new) + self._reuse.fill(new)
        )
        self.speculative_uploads = SpeculativeStaging(self._staging, self._files, space, staging_bytes_max)
        space.register_caches(
            lambda: self.speculative_uploads.size_bytes, self.speculative_uploads, self.delta_bases.saves
        )
        self.is_receiving, self.some_chunks = self._staging.is_busy, self._reuse.chunks
        self.take_own_link = self._places.take_own_link
        self._private = PrivateFiles(store, self._files, self._staging, self._places)
        shared = (store, self._files, self._staging, self._private, self._places, space, claims, links)
        self.root_peers = SharedRoot(store, self._files, self._places, self.trees)
        self._spool = Spool(*shared, copy_max_bytes, self.revalidator.withdraw_if_present)
        self._outside = OutsideSpool(store, self._files, self._private, space, self._spool)
        self.volume_links = self._private.volume_links
        self.held_space = HeldSpace(store, self._files, self.volume_links)
        self.appends = Appends(store, self._files)
        self._publisher = Publisher(*shared, self.appends, self._lookups, self.open_blob, quick_check)
        self.trash = space.trash = Trash(store, self._files, self._has_file, self._lookups.catalog, space.fits_trash)
        self._removal = Removal(
            store, self._files, self._places, self._private, self._lookups, self.revalidator, self.trash, space
        )
        self.originals = OriginalFiles(self._files, self.trees, self.delta_bases.saves)
        self.retry_removals = self._removal.unlink_again
        self._folder_spool = FolderSpool(self.trees, self._private, self._staging, space, copy_max_bytes)
        self._folder_publisher = FolderPublisher(
            self.trees, self._staging, space, self._lookups, self.open_blob, self._private, links
        )

    # Reading

    def open_blob(self, digest: Digest) -> Blob | None:
        """Open content for reading: from the WAL if it is stored inline there, else from an unmodified file."""
        trouble: StorageFailedError | None = None
        try:
            content = self._lookups.inline_of(digest)
            if content is not None:
                return InlineBlob(content)
        except StorageFailedError as error:
            trouble = error
        blob = self._open_file(digest)
        if blob is None and trouble is not None:
            raise trouble
        if isinstance(blob, FileBlob):
            detach(blob.fileno())
        return blob

    def _open_file(self, digest: Digest, least: Confidence = Confidence.LIKELY) -> FileBlob | FolderBlob | None:
        tried: tuple[Place, ...] | None = None
        while (places := self._places.of(digest)) != tried:  # a concurrent publication may have moved the file
            for place in places:
                blob = self.revalidator.open(place, least)
                if blob:
                    return blob
            tried = places
        return None

    def held_among(self, digests: Sequence[Digest]) -> tuple[Digest, ...]:
        """Return the digests that are stored in an unmodified file. Peers evict their copies based on this answer.

        An unreadable file does not count. One whose stat changed counts only once it has been fully hashed.
        """
        held = []
        deadline = time.monotonic() + PROVE_SECONDS
        for digest in digests:
            with suppress(StoreError):
                blob = self._open_file(digest, Confidence.SAME)
                if blob is not None:
                    blob.close()
                    held.append(digest)
                elif time.monotonic() < deadline and self._proves_private(digest):
                    held.append(digest)
        return tuple(held)

    def _proves_private(self, digest: Digest) -> bool:
        return any(self.revalidator.proved(place) for place in self._places.of(digest) if place.private)

    def _has_file(self, digest: Digest) -> bool:
        """Return whether a file exists at any recorded path of a digest. Missing files stay in the manifest."""
        return not all(map(self._is_gone, self._places.of(digest)))

    def open_trashed(self, digest: Digest) -> Blob | None:
        """Open a removed version, unverified, from a live artifact with the same content or else from the trash."""
        with suppress(StoreError):
            if self._has_file(digest) and (blob := self.open_blob(digest)) is not None:
                return blob
        return self.trash.open(digest)

    def trash_logged(self, dropped: Dropped) -> None:
        """Copy a version that is about to be deleted to the trash, if its content is stored inline in the WAL."""
        with suppress(OSError, StoreError):
            content = self._lookups.inline_of(dropped.record.digest)
            if content is not None:
                self.trash.copy_in(dropped, InlineBlob(content))

    def remains(self, digest: Digest, offset: int) -> bytes:
        return read_remains(self.store.own, digest, offset)

    def open_partial(self, digest: Digest) -> PartialBlob | None:
        """Open the verified chunks of an artifact that is being received; None if it is not being received.

        If a publication has just consumed a directory's chunks, this waits until `open_blob` finds the directory.
        """
        partial = self._staging.reading(digest)
        if partial is None:
            self._folder_publisher.under_way.wait_for(digest)
            return None
        return PartialBlob(partial, self._open_published)

    def _open_published(self, digest: Digest) -> Blob | None:
        """Open content after any running publication of it as a directory has ended."""
        self._folder_publisher.under_way.wait_for(digest)
        return self.open_blob(digest)

    def path_of(self, digest: Digest) -> Path | None:
        """Return the path of a file whose stat matches this digest's location, or None."""
        with suppress(StoreError):
            blob = self._open_file(digest)
            if blob is not None:
                blob.close()
            if isinstance(blob, FileBlob):
                return self.volume_links.resolved(blob.place.path)
        return None

    def archive_file(self, record: Record) -> Path | None:
        """Write a stored directory artifact to a temp file, which the caller deletes; None if it is not stored."""
        blob = self.open_stored_or_staged(record)
        if blob is None:
            return None
        with closing(blob):
            self.space.require_local(blob.size)
            temp_file = self._staging.temp_file()
            with storage_errors(f"write the archive of {record.name}"), temp_file.open("xb") as file:
                write_blob(blob, file.fileno())
            return temp_file

    def staged_path(self, record: Record) -> Path | None:
        """Return the path of an artifact that is complete in staging but not published, or None."""
        return self._staging.path(record.digest) if self._staging.here(record) else None

    def open_staged(self, record: Record) -> Blob | None:
        """Open an artifact that is complete in staging but not published, as after `spore get`; else None."""
        if not self._staging.here(record):
            return None
        if parts_of(record):
            return self.open_partial(record.digest)
        path = self._staging.path(record.digest)
        with storage_errors(f"open {record.name}"):
            try:
                fd = self._files.open(path, FILE_FLAGS)
            except FileNotFoundError:  # another thread has just published or forgotten it
                return None
            return FileBlob.unrecorded(self._files, fd, str(path), record.digest)

    def open_stored_or_staged(self, record: Record) -> Blob | None:
        """Open an artifact that may be published at any moment, which moves it from staging to the store."""
        return self.open_blob(record.digest) or self.open_staged(record) or self._open_published(record.digest)

    def forget_staged(self, record: Record) -> None:
        """Delete a small artifact from staging after a `get`. A large one stays cached, within the staging limit."""
        if record.size <= CHUNK_BYTES:
            self._publisher.forget_staged(record)

    def leaves(self, digest: Digest) -> Sequence[Digest] | None:
        """Return a digest's per-chunk hashes, computing and saving them if needed; None if it is not stored."""
        known = self._lookups.load_leaves(digest)
        if known is not None:
            return known
        coming = self._staging.reading(digest)
        if coming is not None:
            known = coming.leaves()
            coming.close()
            if known is not None:
                return known
        blob = self.open_blob(digest)
        if blob is None:
            return None
        with closing(blob):
            if isinstance(blob, FolderBlob):
                hashed = hash_blob(blob)
            elif not isinstance(blob, FileBlob):
                content = whole(blob)  # at most 64 KiB: one chunk, or none
                return (chunk_digest(content),) if content else ()
            else:
                with storage_errors(f"hash {blob.place.path}"):
                    hashed = hash_file(self._files, blob.fileno())
            blob.check()
            if hashed.digest != digest:
                self.revalidator.found_damaged(blob.place)
                return None
        if len(hashed.leaves) > 1:
            self._lookups.save_leaves(digest, hashed.leaves)
        return hashed.leaves

    def place_at(self, relpath: str) -> Place | None:
        return self._places.at(relpath)

    def removed_by_spore(self, relpath: str) -> bool:
        """Return whether spore itself recently deleted or moved the file at this path."""
        return self._places.removed_by_spore(relpath)

    def knows(self, relpath: str, stamp: StatSignature) -> bool:
        """Return whether this state of the file was already published or ingested, so that a scan can skip it."""
        return self.revalidator.knows(relpath, stamp)

    def is_replica(self, relpath: str) -> bool:
        """Return whether a node of this root has published the file at a path as it is now, or is appending to it."""
        for _ in range(2):  # an append can finish between the two checks
            with suppress(OSError):
                stamp = signature_of(self._files.lstat(self.store.root / relpath))
                place = self._places.at(relpath)
                if place is not None and place.published and looks_like(place, stamp):
                    return True
                if self.trees.claims.published_by_peer(relpath, stamp.size, stamp.mtime_ns):
                    return True
            if self.appends.is_under_way(relpath):
                return True
        return False

    def missing(self, places: Sequence[Place]) -> list[Place]:
        """Return the locations whose file was deleted or moved; none while the disk is unmounted or failing.

        The store is checked before and after, because the mount may disappear or return during the search.
        """
        if not self.store.present(self._files):
            return []
        gone = [place for place in places if self._is_gone(place)]
        for place in gone:
            self._places.renames.wait_for(place.path)  # on NFS, a directory is missing while it is replaced
        gone = list(filter(self._is_gone, gone))
        if not gone or not self.store.present(self._files):
            return []
        for place in gone:
            self.revalidator.rescue(place)
        return gone

    def followed(self, entries: Sequence[Entry]) -> tuple[Entry, ...]:
        """Return the WAL entries, redirecting each whose file was replaced before a crash to spore's own copy."""
        return tuple(self._follow(entry) for entry in entries)

    def unrecorded(self, placed: Collection[str] = ()) -> tuple[Place, ...]:
        """Return older versions that were moved into `.spore/` before a crash and that the manifest lacks there."""
        return self._private.unrecorded(placed) + self.trees.unrecorded()

    def of_root_peers(self, digest: Digest) -> Place | None:
        """Hard-link the internal copy of another node on the same root as our own; return the link's location."""
        return self._private.of_root_peers(digest)

    def held(self) -> tuple[str, ...]:
        """Return the paths of the hard links that keep large files until they are replicated."""
        with storage_errors("list the private copies"):
            return self._private.held() + self.trees.held()

    def sole_links(self) -> tuple[str, ...]:
        """Return spore's hard links to unreplicated files that have no other link left; only these use space."""
        found: list[str] = []
        with suppress(StoreError):
            for path in self.held():
                with suppress(OSError):
                    is_here = self.volume_links.target(path) is None
                    if is_here and self._files.lstat(self.store.root / path).st_nlink == 1:
                        found.append(path)
        return tuple(found)

    def tidy_volumes(self, parents: Collection[Path]) -> None:
        """Delete the leftovers in the `.spore-held` of these directories; see `VolumeLinks.tidy`."""
        if self.store.present(self._files):
            with storage_errors("list the private copies"):
                self.volume_links.tidy(parents, self._private.held)

    def unlink_held(self, path: str) -> None:
        """Durably remove a hard link that kept a file until it was replicated. The user's own path remains."""
        self._removal.unlink_held(path)

    def _end(self, place: Place, why: str) -> None:
        """Report a location as no longer valid, and delete it if it is spore's hard link to a user's file."""
        if is_held(place.path):
            with suppress(StoreError):
                self.unlink_held(place.path)
        self._hooks.on_withdrawn(place, why)

    def _follow(self, entry: Entry) -> Entry:
        if not isinstance(entry.source, Referenced):
            return entry
        place = entry.source.place
        with suppress(OSError, StoreError):
            if not has_file(self._files, self.volume_links.resolved(place.path), place):
                aside = self._private.existing(place.digest) or self._private.of_root_peers(place.digest)
                return Entry(entry.record, PrivateCopy(aside)) if aside else entry
        return entry

    def verify(self, place: Place, pace: Pace | None = None) -> str:
        """Hash a file from disk. Return "" if intact; else stop counting it as a copy and return the problem."""
        return self.revalidator.verify(place, pace)

    # Receiving

    def reserve(self, transfer: int, parcels: Sequence[OfferItem], only_copies: Collection[Digest] = ()) -> Reservation:
        """Reserve and allocate disk space for a transfer, and report which chunks are missing."""
        self.trash.evict_first(item.record.digest for item in parcels)
        missing: list[tuple[ChunkRange, ...]] = []
        refused: list[str] = []
        small = [(p.record.digest, p.record.size) for p in parcels if p.record.size <= CHUNK_BYTES]
        answers = iter(self.space.reserve_many(transfer, small, only_copies))
        for item in parcels:
            is_small = item.record.size <= CHUNK_BYTES
            refusal = next(answers) if is_small else self._reserve_chunked(transfer, item.record, only_copies)
            stripes: tuple[ChunkRange, ...] = ()
            try:
                stripes = stripes if refusal else self._missing(item)
            except StoreError as error:
                self.space.release(transfer, item.record.digest)
                refusal = reason_of(error)
            refused.append(refusal)
            missing.append(stripes)
        return Reservation(tuple(missing), tuple(refused))

    def unreserve(self, transfer: int) -> None:
        """Release a transfer's unused reservation. Its verified chunks stay in staging."""
        self.space.release(transfer)

    def discard(self, digests: Sequence[Digest]) -> None:
        """Delete received chunks that no transfer will resume. After a failure, the sweep deletes them."""
        for digest in digests:
            with suppress(OSError):
                self._staging.forget(digest)

    def partial(self, record: Record) -> Partial:
        """Open the staging object that receives a record's chunks. Reserve space first, and close it afterwards."""
        return self._staging.partial(record)

    def unpack(self, partial: Partial) -> None:
        """Extract a directory artifact's files as its chunks arrive, in preparation for publishing it."""
        if isinstance(partial, ChunkedPartial) and is_folder(partial.record.name):
            partial.unpack(Unpacking(self.trees, self.space, partial.record, partial.staged, partial.lacking))

    def older(self, partial: Partial) -> Blob | None:
        """Open the newest other stored version of the same name, as a base for comparing changed chunks."""
        return self._reuse.older(partial)

    def arrive_small(self, items: list[tuple[Record, Chunk]]) -> list[tuple[Record, str]]:
        """Verify single-chunk artifacts and write them to staging. Return the failures with their reasons."""
        failed = self._staging.arrive_small(items)
        for record, _ in items:
            self.space.allocated(record.digest)
        return failed

    def publish(self, items: Sequence[Publication]) -> Outcome:
        """Durably move verified content to its final paths, never replacing a user's file. Return the results."""
        self.revalidator.links.allow_returning(items)
        for item in items:
            if item.source is not None and item.source.published:  # a user's file may have further hard links
                self._link_privately(item.source)
        outcome = self._publisher.publish([item for item in items if not is_folder(item.record.name)])
        for item in items:
            if is_folder(item.record.name):
                outcome += self._folder_publisher.publish(item)
        self.space.published({r.digest: r.size for r, _ in outcome.done if r.origin != self.store.node})
        return outcome

    def _link_privately(self, replica: Place) -> None:
        """Give a replica a private copy that takes no space. If that fails, the publisher copies the content."""
        with suppress(OSError, StoreError):
            if is_folder_path(replica.path):
                self.revalidator.links.link_privately(replica, self.trees)
            else:
                self._private.adopt_file(self.store.root / replica.path, replica)

    # Ingesting

    def accept_file(
        self,
        relpath: str,
        expected: StatSignature | None = None,
        *,
        take_over: bool = False,
        copy_max_bytes: int | None = None,
    ) -> Accepted:
        """Ingest a file below the root, if its stat is still `expected`. `take_over` overrides a peer's claim."""
        with self._hooks.while_hashed(relpath, expected.size if expected else 0):
            accepted = self._spool.accept_file(relpath, expected, take_over, copy_max_bytes)
        return self._remember_leaves(self.delta_bases.saves.note(accepted))

    def accept_outside(self, file: OutsideFile) -> Accepted:
        """Ingest an open file outside the root by reflink, copy or hard link, if its stat is unchanged."""
        return self._remember_leaves(self._outside.accept(file))

    def hold_file(self, file: OutsideFile) -> Accepted:
        """Like `accept_outside`, but copy the file into the root only if it cannot be held on its own volume."""
        return self._remember_leaves(self._outside.hold(file))

    def hold_open_file(self, fd: int, relpath: str, stamp: StatSignature) -> Accepted | None:
        """Ingest a file below the root by a hard link, but leave its own path unknown. None if it cannot be linked."""
        link = self._private.link_to_temp(self.store.root / relpath, stamp)
        if link is None:
            return None
        return self._remember_leaves(replace(self._spool.refer(fd, relpath, stamp, link), place=None))

    def hold_folder(self, folder: Path) -> Accepted | None:
        """Ingest a directory by hard links, but leave its own path unknown. None if a file cannot be linked."""
        accepted = self._folder_spool.hold(folder)
        return accepted and self._remember_leaves(accepted)

    def accept_folder(self, relpath: str, found: Tree | None = None, *, take_over: bool = False) -> Accepted:
        """Ingest a directory below the root as one artifact. `found` is the scanner's listing of it, if any."""
        return self._remember_leaves(self._folder_spool.accept(relpath, found, take_over))

    def accept_archive(self, blocks: Stream, mtime_ns: int | None = None) -> Accepted:
        """Ingest a directory that the CLI sends in the format of `storage.archive`."""
        return self._note_copy(self._folder_spool.accept_archive(blocks, mtime_ns))

    def accept_bytes(self, content: bytes, mode: int = 0o644) -> Accepted:
        """Ingest bytes from the CLI: inline up to 64 KiB, else as a private copy."""
        return self.accept_stream([content], mode)

    def accept_as_file(self, content: bytes, mode: int) -> Accepted:
        """Ingest bytes as a private copy, however few they are."""
        return self._remember_leaves(self._spool.accept_stream([content], mode, inline_bytes_max=0))

    def accept_stream(self, blocks: Stream, mode: int = 0o644, mtime_ns: int | None = None) -> Accepted:
        """Ingest a stream: into the WAL up to 64 KiB, else into a file. At most three chunks are in memory."""
        return self._note_copy(self._spool.accept_stream(blocks, mode, mtime_ns))

    def temp_file(self, size_bytes: int = 0) -> Path:
        """Return an unused temp path in staging. Raises NoSpaceError if `size_bytes` would not fit on the disk."""
        self.space.require_local(size_bytes)
        return self._staging.temp_file()

    def accept_temp_file(self, temp_file: Path, mode: int = 0o644) -> Accepted:
        """Ingest a file at a path from `temp_file`. The temp file is removed in every case."""
        return self._note_copy(self._spool.accept_temp_file(temp_file, mode))

    def keep_copy(self, temp_file: Path, digest: Digest) -> Place:
        """Make a temp file the private copy of recorded content. Raises OSError, or StoreError for other content."""
        with opened(self._files, temp_file, FILE_FLAGS) as fd:
            if hash_file(self._files, fd).digest != digest:
                raise StoreError(f"{temp_file} does not have the recorded content")
            place = self._private.keep(temp_file, fd, digest).place
        self.unpin(place)
        return place

    # Deleting

    def unpin(self, place: Place) -> None:
        """Let `unlink` delete spore's copy of a file again. Call this once, after its put was committed or rejected.

        The protection also expires after PIN_SECONDS_MAX.
        """
        self._private.unpin(place.path)

    def recorded(self, place: Place) -> None:
        """Add a committed put's digest to the file's claim, so that other nodes on this root need not hash it."""
        with storage_errors(f"mark {place.path} as recorded"):
            self.trees.claims.record(place.path, place.size, place.mtime_ns, place.digest)

    def unlink(
        self, places: Sequence[Place], dropped: Sequence[Dropped] = (), borrowed: Sequence[Place] = ()
    ) -> tuple[str, ...]:
        """Durably remove unmodified files, moving `dropped` versions to the trash. Return why any file was kept."""
        return self._removal.unlink(places, dropped, borrowed)

    def set_aside(self, relpath: str) -> None:
        """Move a changed replica and its SQLite sidecars to the trash. If they cannot be kept, raise and leave them."""
        with storage_errors(f"set aside the changed replica {relpath}"):
            entry = move_to_trash(self.trees, self.trash, self.space, relpath)
        if entry is not None:
            self._hooks.on_set_aside(relpath, entry)

    def sweep(self, starting: bool = True, tidies_listings: bool = False) -> int:
        """Delete stale staging files and claims and, at startup, temp files. Return the bytes freed."""
        now_seconds = time.time()
        self.trash.reload()
        freed_bytes = self._staging.sweep(now_seconds, starting)
        freed_bytes += self._staging.trim(self._staging_bytes_max, now_seconds)
        with storage_errors("delete old lock files in .spore/claims"):
            self.trees.claims.sweep(now_seconds)
        with storage_errors("clean up .spore/folders and .spore/leaving"):
            self.trees.sweep(starting, tidies_listings)
            if starting:
                self.originals.recover()
        self.trees.forget_opened()
        return freed_bytes + self._removal.unlink_again()

    def close(self) -> None:
        """Persist the chunk maps and close staging."""
        self.speculative_uploads.drop_all()
        self._staging.close()
        self.delta_bases.saves.drop_all()

    def _reserve_chunked(self, transfer: int, record: Record, only_copies: Collection[Digest]) -> str:
        try:
            if self._staging.is_allocated(record):
                refusal = self.space.reserve(transfer, record.digest, 0, only_copies)
            else:
                refusal = self._reserve_evicting(transfer, record, only_copies)
            if refusal:
                return refusal
            self._staging.allocate(record)
        except StoreError as error:
            self.space.release(transfer, record.digest)
            return reason_of(error)
        self.space.allocated(record.digest)
        return ""

    def _reserve_evicting(self, transfer: int, record: Record, only_copies: Collection[Digest]) -> str:
        """Reserve space for a new download, after deleting the idle ones that are in its way."""
        if self._staging.staged_bytes + record.size + self.speculative_uploads.size_bytes > self._staging_bytes_max:
            self.speculative_uploads.drop_all()
        self._staging.trim(self._staging_bytes_max, time.time(), record.size)
        refusal = self.space.reserve(transfer, record.digest, record.size, only_copies)
        if not refusal or not self._staging.staged_bytes:
            return refusal
        state = self.space.state()
        missing_bytes = state.used_bytes + record.size - int(state.capacity_bytes * state.cap_percent / 100)
        if 0 < missing_bytes <= self._staging.staged_bytes and self._staging.make_space(missing_bytes, time.time()):
            return self.space.reserve(transfer, record.digest, record.size, only_copies)
        return refusal

    def _missing(self, item: OfferItem) -> tuple[ChunkRange, ...]:
        record = item.record
        if record.size <= CHUNK_BYTES:
            return NOTHING_MISSING if self._staging.here(record) else item.stripes
        everything = (ChunkRange(0, chunk_count(record.size)),)
        with closing(self._staging.partial(record)) as partial:
            missing = overlap(partial.missing(), item.stripes or everything)
        if missing == everything:
            return ()
        return missing[:STRIPES_MAX] or NOTHING_MISSING

    def _is_gone(self, place: Place) -> bool:
        try:
            self._files.lstat(self.volume_links.resolved(place.path))
        except OSError as error:  # after an I/O error or a stale handle, the file may still exist
            return isinstance(error, FileNotFoundError | NotADirectoryError)
        return False

    def _note_copy(self, accepted: Accepted) -> Accepted:
        self.space.budget.note_copy(accepted.digest, accepted.size)
        return self._remember_leaves(accepted)

    def _remember_leaves(self, accepted: Accepted) -> Accepted:
        if len(accepted.leaves) > 1:
            self._lookups.save_leaves(accepted.digest, accepted.leaves)
        return accepted
