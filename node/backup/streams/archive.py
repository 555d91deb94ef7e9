"""Reads, extends and prunes one stream in one backup target. Everything here blocks.

Several nodes may do this at once, and no store has a conditional delete. So a node that deletes parts first lists them
in a marker, then lists the snapshots again, and spares the parts that those need. A node that adds a snapshot lists
the markers and parts after it has written the document. One of the two therefore sees the other. The same goes
for documents and holds: the marker also lists the documents, and a node that adds a hold lists the markers afterwards.
"""

import io
import secrets
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from node.backup.removal import delete_objects
from node.backup.streams.targets import Readable, Target, Write
from node.base.host.unix_time import unix_ms, unix_seconds
from node.objectstore.values import (
    BucketError,
    Info,
    InMemory,
    ObjectArchivedError,
    ObjectMissingError,
    Source,
)
from node.reader.backups.layout import (
    CONTROL,
    CONTROLS,
    DELETING,
    DOCUMENT,
    DOCUMENT_BYTES_MAX,
    PARTS,
    REMOVED,
    SNAPSHOTS,
    Snapshot,
    decode,
    decode_control,
    digest_in,
    encode_control,
    folder_of,
    part_key,
    short_hash,
)
from protocol.errors import NO_REASON, Code, Reason
from protocol.holds import hold_of
from protocol.retention import backup_controls
from protocol.retention.backup_retention import Backup, Document, PartObject
from protocol.values import Digest, Record

MARKER_SECONDS = 900  # an older marker is void: its writer has died. This allows for ten minutes of clock error
DELETING_SECONDS = 120  # a node deletes for this long at most under one marker
DELETED_AT_ONCE = 200
TIME_DIGITS_MAX = 20
LISTINGS_MAX = 4  # for one survey, if another node prunes during each
BUNDLED_BYTES_MAX = 256 << 10  # a request costs more than a part of this size
BUNDLE_BYTES_MAX = 4 << 20  # one part that is still needed keeps its whole bundle


@dataclass(frozen=True)
class Inventory:
    """One listing of a stream. Keys are relative to the stream's prefix."""

    objects: Mapping[str, Info] = field(default_factory=dict)
    snapshots: Mapping[str, Snapshot] = field(default_factory=dict)  # by key, newest first
    unreadable: tuple[str, ...] = ()  # documents that are damaged or in a later format
    doomed: frozenset[str] = frozenset()  # the documents and parts that another node is deleting
    controls: Mapping[str, Record] = field(default_factory=dict)  # by key
    unreadable_controls: tuple[str, ...] = ()
    retired_ms: Mapping[str, int] = field(default_factory=dict)  # by the key of a `REMOVED` marker that states a time

    def has(self, key: str, record: Record) -> bool:
        info = self.objects.get(key)
        return info is not None and (key != part_key(record.digest) or info.size == record.size)

    @cached_property
    def kept(self) -> list[str]:
        """The keys of the documents that are not retired, including the unreadable ones."""
        return [key for key in (*self.snapshots, *self.unreadable) if not self.is_removed(key)]

    @cached_property
    def complete(self) -> dict[str, Snapshot]:
        """The snapshots whose parts all exist."""
        listed = self.snapshots.items()
        return {key: each for key, each in listed if all(self.has(each.key_of(r), r) for r in each.records)}

    @cached_property
    def verified(self) -> dict[str, Snapshot]:
        """The complete snapshots that a restore would use and that no deletion threatens."""
        kept = ((key, each) for key, each in self.complete.items() if not self.is_removed(key))
        return {key: each for key, each in kept if self.doomed.isdisjoint(map(each.key_of, each.records))}

    @cached_property
    def archived(self) -> set[str]:
        """The objects in an archive tier. Their content is not lost, so retention counts it, but "safe" does not."""
        return {key for key, info in self.objects.items() if info.archived}

    @cached_property
    def readable(self) -> dict[str, Snapshot]:
        """The verified snapshots that have no archived object."""
        verified = self.verified.items()
        return {key: each for key, each in verified if not self.archived & {key, *needed_by([each])}}

    @cached_property
    def backup(self) -> Backup:
        """This listing as the retention rules see it. Of two documents of a snapshot, they keep the first."""
        documents = []
        for key, each in sorted(
            self.snapshots.items(), key=lambda pair: (-pair[1].index.hlc, pair[0] not in self.readable)
        ):
            objects = frozenset(needed_by([each]))
            state = (key in self.complete, key in self.verified, self.is_removed(key))
            documents.append(Document(key, each.records, objects, *state, self.retired_ms.get(key + REMOVED, 0)))
        keys = (key for key in self.objects if key.startswith(PARTS))
        parts = tuple(PartObject(key, digest_in(key), self.objects[key].modified) for key in keys)
        controls = tuple(self.controls.values())
        return Backup(tuple(documents), parts, bool(self.unreadable), controls, bool(self.unreadable_controls))

    @cached_property
    def _bundles(self) -> dict[Digest, str]:
        pairs = (pair for each in self.snapshots.values() for pair in each.bundles.items())
        archived_first = sorted(pairs, key=lambda pair: pair[1] not in self.archived)
        return {digest: key for digest, key in archived_first if key in self.objects}

    def locate(self, record: Record) -> str | None:
        """Return the key of an object that has a record's content."""
        key = part_key(record.digest)
        return key if self.has(key, record) else self._bundles.get(record.digest)

    def locate_readable(self, record: Record) -> str | None:
        key = self.locate(record)
        return None if key in self.archived else key

    def why_not_held(self, record: Record) -> Reason:
        """Return why the snapshot of a hold may still be deleted. The listing must be later than the hold's upload."""
        hold = hold_of(record)
        keys = [each.key for each in backup_controls.documents_of(self.backup, hold)] if hold else []
        if not keys or record not in self.controls.values() or any(key not in self.complete for key in keys):
            return Reason(Code.NOT_FOUND, "it has just been pruned; choose another one from --list")
        if any(key in self.doomed or key not in self.verified for key in keys):
            return Reason(Code.IN_PROGRESS, "another machine may be deleting it; run the command again")
        return NO_REASON

    def is_removed(self, key: str) -> bool:
        """Whether a document is retired, or is the last snapshot of a deleted stream."""
        return key + REMOVED in self.objects


class StreamReader:
    """Reads one stream. `inventory` is the result of the last `survey`. Raises the target's errors."""

    def __init__(self, target: Readable, folder: str) -> None:
        self.source, self.folder = target, folder
        self.inventory = Inventory()
        self._written: dict[str, Snapshot] = {}  # documents that the next survey need not read
        self._own_marker = ""
        self._is_outdated = False  # an object of the last listing was deleted before it could be read
        self._bundle: tuple[str, dict[str, bytes]] = ("", {})  # the last one read; its parts are read in a row

    def survey(self) -> Inventory:
        """List the stream, and read the documents that are new. A pruned one has a successor, so list again then."""
        for _ in range(LISTINGS_MAX):
            self._is_outdated = False
            self._survey()
            if not self._is_outdated:
                break
        return self.inventory

    def _survey(self) -> None:
        objects = {info.key.removeprefix(self.folder): info for info in self.source.objects(self.folder)}
        cached, self._written = {**self.inventory.snapshots, **self._written}, {}
        snapshots, unreadable, doomed, known = {}, [], set[str](), dict[str, Record]()
        for key in sorted(objects, reverse=True):
            if key.startswith(DELETING) and key != self._own_marker and not is_void(key):
                doomed.update((self._content(objects[key]) or b"").decode(errors="replace").split())
            elif key in cached:
                snapshots[key] = cached[key]
            elif key.startswith(SNAPSHOTS) and not key.endswith(REMOVED):
                known = known or {r.name: r for each in cached.values() for r in each.records}
                content = self._content(objects[key]) if key.endswith(DOCUMENT) else b""
                if snapshot := decode(content or b"", known):
                    snapshots[key] = snapshot
                    known |= {record.name: record for record in snapshot.records}
                elif content is not None:
                    unreadable.append(key)
        controls = self._read_controls(objects)
        times = {key: self._time_in(key, info) for key, info in objects.items() if key.endswith(REMOVED) and info.size}
        self.inventory = Inventory(objects, snapshots, tuple(unreadable), frozenset(doomed), *controls, times)

    def _time_in(self, key: str, marker: Info) -> int:
        """Return the time in a marker, or 0 if it is damaged. The grace period then begins again."""
        if self.inventory.objects.get(key) == marker:
            return self.inventory.retired_ms[key]
        content = (self._content(marker) or b"")[:TIME_DIGITS_MAX]
        return int(content) if content.isdigit() else 0

    def _read_controls(self, objects: Mapping[str, Info]) -> tuple[dict[str, Record], tuple[str, ...]]:
        """Return this stream's control records, and the keys that are damaged or were replaced since the listing."""
        controls, unreadable = {}, []
        for key in objects:
            if not (key.startswith(CONTROLS) and key.endswith(CONTROL)):
                continue
            record = self.inventory.controls.get(key) or decode_control(key, self._content(objects[key]) or b"")
            if record is None:
                unreadable.append(key)
                continue
            stream = backup_controls.controlled_stream(record.name) or ""
            if folder_of(stream) == self.folder and backup_controls.is_control_of(stream, record):
                controls[key] = record
        return controls, tuple(unreadable)

    def object_of(self, record: Record) -> Info:
        inventory = self.inventory
        key = inventory.locate(record)
        if key is None:
            raise ObjectMissingError(f"{self.folder}{part_key(record.digest)} is not in the backup")
        return inventory.objects[key]

    def read(self, record: Record, write: Write) -> None:
        """Pass a part's or an index's bytes to `write`. The caller verifies them."""
        info = self.object_of(record)
        if info.key.endswith(part_key(record.digest)):
            self.source.read(info, write)
            return
        bundle = self._bundle
        if bundle[0] != info.key:
            bundle = self._bundle = info.key, _unpack(self._whole(info))
        content = bundle[1].get(record.digest.hex())
        if content is None:
            raise BucketError(f"{info.key} is damaged: it lacks {record.digest.hex()}")
        write(memoryview(content))

    def _content(self, info: Info) -> bytes | None:
        """Read a small object, or return None if it has just been deleted. An archived one counts as damaged."""
        try:
            return self._whole(info)
        except ObjectArchivedError:
            return b""
        except ObjectMissingError:
            self._is_outdated = True
            return None

    def _whole(self, info: Info) -> bytes:
        content = bytearray()
        if info.size <= DOCUMENT_BYTES_MAX:
            self.source.read(info, content.extend)
        return bytes(content)


class StreamArchive(StreamReader):
    """Also writes and deletes. One thread at a time may do that."""

    def __init__(self, target: Target, folder: str) -> None:
        super().__init__(target, folder)
        self.target = target

    def write(self, key: str, source: Source, path: Path | None = None) -> None:
        """Store an object, also in place of an archived one."""
        replaced = self.inventory.objects[key] if key in self.inventory.archived else None
        try:
            self.target.write(self.folder + key, source, path, replaced)
        except ObjectArchivedError:  # Azure overwrites no archived blob
            self._delete([key])
            self.target.write(self.folder + key, source, path, replaced)

    def add_bundle(self, contents: Mapping[Digest, bytes]) -> str:
        """Store small parts in one tar, each named by its digest. Returns its key."""
        import tarfile

        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w", format=tarfile.USTAR_FORMAT) as tar:
            for digest, content in contents.items():
                member = tarfile.TarInfo(digest.hex())
                member.size = len(content)
                tar.addfile(member, io.BytesIO(content))
        key = f"{PARTS}{short_hash(b''.join(contents))}.tar"
        self.write(key, InMemory(packed.getvalue()))
        return key

    def add_snapshot(self, snapshot: Snapshot) -> None:
        """Write the document of a snapshot whose parts are stored, and verify that they still are."""
        key, content = snapshot.encode()
        self.write(key, InMemory(content))
        self._written[key] = snapshot
        self.unmark([key])
        if key not in self.survey().readable:
            raise BucketError(f"parts of {self.folder}{key} were deleted during its upload; it is uploaded again")

    def mark_removed(self, key: str, content: bytes = b"") -> None:
        self.write(key + REMOVED, InMemory(content))

    def unmark(self, documents: Iterable[str]) -> None:
        self._delete([key + REMOVED for key in documents if self.inventory.is_removed(key)])

    def add_controls(self, known: Iterable[Record]) -> None:
        """Store those of a node's control records that the last survey lacks."""
        for record in backup_controls.lacking_controls(self.inventory.backup, known):
            key, content = encode_control(record)
            self.write(key, InMemory(content))
            self.inventory = replace(self.inventory, controls={**self.inventory.controls, key: record})

    def prune(self, documents: Collection[str], parts: Collection[str], retiring: Collection[str] = ()) -> None:
        """Delete the `documents` that no stored hold keeps, and the `parts` that no remaining document needs.

        The documents in `retiring` begin their grace period. Their marker hides them from the readers of every release.
        """
        self._delete([key for key in self.inventory.objects if key.startswith(DELETING) and is_void(key)])
        if documents or parts or retiring:
            self._delete_marked(documents, parts, retiring)
        surplus = backup_controls.surplus_controls(self.inventory.backup)
        self._delete([key for key, record in self.inventory.controls.items() if record in surplus])

    def _delete_marked(self, documents: Collection[str], parts: Collection[str], retiring: Collection[str]) -> None:
        until = time.monotonic() + DELETING_SECONDS
        if is_void(self._own_marker, DELETING_SECONDS):  # there is none, or a failed attempt has left it long ago
            self._delete([self._own_marker] if self._own_marker else [])
            self._own_marker = f"{DELETING}{unix_seconds()}-{secrets.token_hex(8)}"
        marker = self._own_marker
        self.write(marker, InMemory("\n".join([*documents, *retiring, *parts]).encode()))
        inventory = self.survey()
        held = backup_controls.held_documents(inventory.backup, (), unix_ms())
        deleted = [key for key in documents if key not in held]
        if time.monotonic() < until:
            self._delete(deleted)
            self.unmark(deleted)
            for key in inventory.snapshots.keys() & set(retiring) - held:
                self.mark_removed(key, b"%d" % (time.time() * 1000))
            remaining = {key: each for key, each in inventory.snapshots.items() if key not in deleted}
            inventory = self.inventory = replace(inventory, snapshots=remaining)
        unneeded = [] if inventory.unreadable else sorted({*parts} - needed_by(inventory.snapshots.values()))
        while unneeded and time.monotonic() < until:
            self._delete(unneeded[:DELETED_AT_ONCE])
            del unneeded[:DELETED_AT_ONCE]
        self._delete([marker])
        self._own_marker = ""

    def _delete(self, keys: Collection[str]) -> None:
        delete_objects(self.target, [self.folder + key for key in keys])


def needed_by(snapshots: Iterable[Snapshot]) -> set[str]:
    return {each.key_of(record) for each in snapshots for record in each.records}


def is_void(marker: str, seconds: float = MARKER_SECONDS) -> bool:
    written = marker.removeprefix(DELETING).partition("-")[0]
    return not written.isdecimal() or time.time() - int(written) > seconds


def _unpack(bundle: bytes) -> dict[str, bytes]:
    """Return the members of a tar. A damaged header costs only its own member, and the last one may be truncated."""
    import tarfile

    members: dict[str, bytes] = {}
    with suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(bundle), mode="r:", ignore_zeros=True) as tar:
        for each in tar:
            if each.isreg() and each.size <= BUNDLED_BYTES_MAX:
                members[each.name] = bundle[each.offset_data : each.offset_data + each.size]
    return members
