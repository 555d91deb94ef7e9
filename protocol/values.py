"""The immutable values that all layers use.

A *record* says that a version of a name exists, a *holding* says which store has its data, and a *member* describes a
node. These three kinds of row are replicated to every node; nothing else is.
"""

import enum
from collections.abc import Iterable, Mapping
from dataclasses import Field, dataclass, field, replace
from typing import Any, NamedTuple, Protocol, overload

from protocol.names import kind_in

NodeId = str
Digest = bytes  # 32 bytes: the root over size and chunk digests (see chunks.py)
StoreId = bytes  # 16 bytes: the UUID written in <root>/.spore/store
Meta = tuple[tuple[str, str | int], ...]  # a record's metadata, as (key, value) pairs
Hlc = int  # 48 bits of milliseconds since 1970, 16 bits of counter (see clock.py)

DIGEST_BYTES = 32
STORE_BYTES = 16
RECORD_MEMORY_BYTES = 700  # with its name, its digests and a cache's slot
FIELD_MEMORY_BYTES = 64  # per meta field without its text; records share about half of their fields
COPIES_ASKED = "copies"  # a meta field: see `Record.copies_asked`
SNAPSHOT_MARK = ("snapshot", "sqlite")  # in a record's meta: the bytes are a database and must pass its check
USED = "used"  # a meta field of a database's version or snapshot: its bytes, without the free pages
LINK_MARK = ("link", "file")  # in a record's meta: at its origin, its path is a symlink and must stay one
APPENDED_MARK = ("appended", 1)  # the closed file has grown in place, so its replicas may do so too
OPEN_MARK = ("open", "file")  # likewise: at its origin, the file was still being written
TORN_MARK = ("torn", 1)  # in the meta of a put and its record: the content was read while a program could write it
CONFLICT_OF = "sibling"  # a meta field: see `Record.conflict_of`
ROTATED_MARK = ("rotated", 1)  # likewise: the user has the original elsewhere, so the origin may evict its copy
NEW_FILE = "new"  # a meta field of a name's first version: see `user_files.identity_of`
MODIFIED = "mtime"  # a meta field: see `clock.modified_ns`
STAND_IN = "rank"  # a meta field: see `Record.ranked_by`
LANE, JOB_NODES = "lane", "job_nodes"  # meta fields of a multi-host checkpoint's records: see placement/lanes.py
SAVED = "saved"  # a meta field: see `clock.saved_stamp`
FIRST_STAMP = "first"  # a meta field: see `clock.first_stamp`
SEEN, EXTENDS = "seen", "extends"  # meta fields: see replication/causality.py
REWRITTEN_MARK = ("rewrite", 1)  # in a record's meta: a program wrote the bytes of the version before it again
SAVED_NS = "saved_ns"  # a meta field of a put, never stored: the save time, where it is not the modification time
SPACE_MARK = ("room", 1)  # in a tombstone's meta: a full fleet deleted the checkpoint (see replication/rotation.py)
UNDELETED_MARK = ("undeleted", 1)  # in a record's meta: a user restored it, so a full fleet must not delete it again
STREAMED_MARK = ("streamed", 1)  # beside `SPACE_MARK`: the writer's stream has replaced its whole versions
RENAMED_MARK = ("renamed", 1)  # beside both: see maintenance/temporary_names.py
DELETED_BYTES = "bytes"  # a meta field of a tombstone: see `Record.deletes`
DELETED_PARENTS = "parents"  # likewise: see `Vacated.parents`
DELETED_ORIGIN, DELETED_STAMP = "origin", "stamp"  # likewise: see `Record.deleted_version`
DELETED_BEFORE = "before"  # likewise: `rm --expire` meant only files written by this time, in Unix ms
FAILED_STORE = (0, 1)  # a member's capacity and use if its store failed
NO_DIGEST = bytes(DIGEST_BYTES)  # the digest of tombstones and other records without data


class State(enum.IntEnum):
    LIVE = 0
    DELETED = 1
    EXPIRED = 2


STATES = tuple(State)  # indexing is ten times as fast as calling the enum


class RecordKey(NamedTuple):
    """The identity of a version. Two versions of one name differ in timestamp or origin."""

    name: str
    hlc: Hlc
    origin: NodeId


@dataclass(frozen=True, slots=True)
class Record:
    """One version of a named artifact, created by the node that accepted it and replicated to every node.

    `digest` identifies the data, `blake3` is the plain hash for external tools, and `mode` has the permission bits.
    Nodes preserve unknown `meta` fields, so later releases add their fields there.
    """

    name: str
    hlc: Hlc
    origin: NodeId
    digest: Digest
    blake3: Digest
    size: int
    mode: int = 0o644
    state: State = State.LIVE
    scope: str = "cluster"
    meta: Meta = ()
    key: RecordKey = field(init=False, repr=False, compare=False)  # precomputed, as it is read a dozen times

    def __post_init__(self) -> None:
        object.__setattr__(self, "key", RecordKey(self.name, self.hlc, self.origin))

    @property
    def kind(self) -> str:
        return kind_in(self.name)

    def deletes(self, digest: Digest) -> bool:
        """Whether this tombstone lists a digest, so that any file with that content counts as deleted, however new.

        A live record can list digests too: those of individually removed versions (see replication/removals.py).
        """
        return (DELETED_BYTES, digest.hex()) in self.meta

    @property
    def deleted_version(self) -> tuple[Hlc, NodeId] | None:
        """The (timestamp, origin) up to which this tombstone deletes one writer's versions; None if not recorded."""
        said = dict(self.meta)
        stamp = said.get(DELETED_STAMP)
        return (stamp, str(said.get(DELETED_ORIGIN, ""))) if isinstance(stamp, int) else None

    @property
    def has_replacement(self) -> bool:
        """Whether a stream or a final name has this tombstone's content. A rental's deletion lacks `SPACE_MARK`."""
        return STREAMED_MARK in self.meta and SPACE_MARK in self.meta

    @property
    def copies_asked(self) -> int:
        """The number of copies that `spore put` requested, if that exceeds the policy's number; else 0."""
        return copies_asked(self.meta)

    @property
    def conflict_of(self) -> str:
        """The original name if this is a conflict copy (see replication/conflicts.py), else ""."""
        return text_in(self.meta, CONFLICT_OF)

    @property
    def ranked_by(self) -> bytes:
        """The key that placement hashes: the digest, or a provisional key if the upload began during the write."""
        return (self.meta and text_in(self.meta, STAND_IN).encode()) or self.digest

    @property
    def order(self) -> tuple[Hlc, NodeId]:
        """The sort key among the versions of one name: the timestamp, then the origin."""
        return (self.hlc, self.origin)


def memory_of(record: Record) -> int:
    """Estimate a record's size in memory. A snapshot's can be five times as large as a file's."""
    size_bytes = RECORD_MEMORY_BYTES + FIELD_MEMORY_BYTES * len(record.meta)
    for _, said in record.meta:
        if isinstance(said, str):
            size_bytes += len(said)
    return size_bytes


def copies_asked(meta: Meta) -> int:
    return number_in(meta, COPIES_ASKED, 0)


@overload
def number_in(meta: Meta, wanted: str) -> int | None: ...
@overload
def number_in(meta: Meta, wanted: str, default: int) -> int: ...
def number_in(meta: Meta, wanted: str, default: int | None = None) -> int | None:
    """Return the first integer under a key in a record's metadata, or `default`. A generator is five times slower."""
    for key, said in meta:
        if key == wanted and isinstance(said, int):
            return said
    return default


def text_in(meta: Meta, wanted: str) -> str:
    """Return the first value under a key in a record's metadata as text, or ""."""
    for key, said in meta:
        if key == wanted:
            return str(said)
    return ""


def may_read(user: int, private_to: str) -> bool:
    """Whether a user may read data whose private files belong to the users whose ids `private_to` lists."""
    return not user or set(private_to.split()) <= {str(user)}


def typed_fields(meta: Meta, fields: Iterable[Field[Any]]) -> dict[str, Any]:
    """Return the values that a record's metadata has for some fields of a dataclass, if they have the right type."""
    stated = dict(meta)
    return {each.name: stated[each.name] for each in fields if type(stated.get(each.name)) is type(each.default)}


def sorted_meta(fields: Mapping[str, str | int]) -> Meta:
    """Return a record's metadata with these fields, in the order that every node gives them."""
    return tuple(sorted(fields.items()))


class HasSize(Protocol):
    """A record, a file or a part of one."""

    @property
    def size(self) -> int: ...


def size_of_all(sized: Iterable[HasSize]) -> int:
    """Return the size of some records' content, or of some files."""
    return sum([each.size for each in sized])


def digests_of(items: Iterable[Record | Holding | Place]) -> dict[Digest, None]:
    """Return the digests of some rows or files, each once and in their order."""
    return {item.digest: None for item in items}


def distinct_bytes(records: Iterable[Record]) -> int:
    """Return the size of some records' content. Content that several of them have counts once."""
    return sum({record.digest: record.size for record in records}.values())


class HoldingKey(NamedTuple):
    digest: Digest
    node: NodeId
    store: StoreId


class Holding(NamedTuple):
    """A node's statement that a store has a digest, verified and fsynced, or no longer has it.

    Only `node` creates it, and `seq` orders its statements.
    """

    node: NodeId
    store: StoreId
    digest: Digest
    seq: int
    present: bool = True

    @property
    def key(self) -> HoldingKey:
        return HoldingKey(self.digest, self.node, self.store)


class Presence(enum.IntEnum):
    """Whether a member says that it has left. Its peers determine whether it is alive."""

    IN = 0
    LEFT = 1


@dataclass(frozen=True, slots=True)
class Member:
    """A node's description of itself: the input to placement, and how much it has at risk.

    `accepting` reflects the disk cap, with hysteresis; `capacity_bytes` and `used_bytes` are informative. `address` is
    empty for a node that can only dial out.
    """

    node: NodeId
    seq: int
    address: str = ""
    role: str = "worker"
    provider: str = ""
    domain: str = ""
    store: StoreId = bytes(STORE_BYTES)
    ephemeral: bool = False
    excluded: bool = False
    accepting: bool = False
    presence: Presence = Presence.IN
    capacity_bytes: int = 0
    used_bytes: int = 0
    at_risk_count: int = 0
    at_risk_bytes: int = 0
    policy_hash: str = ""

    @property
    def failed(self) -> bool:
        return (self.capacity_bytes, self.used_bytes) == FAILED_STORE


@dataclass(frozen=True, slots=True)
class Rows:
    records: tuple[Record, ...] = ()
    holdings: tuple[Holding, ...] = ()
    members: tuple[Member, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.records or self.holdings or self.members)

    def __add__(self, other: Rows) -> Rows:
        return Rows(self.records + other.records, self.holdings + other.holdings, self.members + other.members)


@dataclass(frozen=True, slots=True)
class Place:
    """The location of a digest's data in our store, with the stat of the file when that was last verified.

    `path` is relative to the root. A file whose stat differs is never served as `digest`. `private` files are below
    `.spore/`, where only spore writes. `NO_DIGEST` marks a file that is no copy and is left alone: a user's file that
    was first seen after its name was deleted, a symlink, or a file that was still being written.
    """

    path: str
    digest: Digest
    device: int
    inode: int
    size: int
    mtime_ns: int
    private: bool = False
    published: bool = field(default=False, compare=False)  # spore created it as a replica; it is not a user's file

    @property
    def is_users(self) -> bool:
        """Whether the file is neither a replica nor a private copy."""
        return not (self.published or self.private)

    @property
    def is_visible_replica(self) -> bool:
        """Whether the file is a replica outside `.spore/`, where users see it."""
        return self.published and not self.private

    def left_alone(self) -> Place:
        return replace(self, digest=NO_DIGEST, published=False)


@dataclass(frozen=True, slots=True)
class Batch:
    """The changes of one manifest transaction: replicated rows and local file entries to insert and delete."""

    rows: Rows = Rows()
    places: tuple[Place, ...] = ()
    forget_records: tuple[RecordKey, ...] = ()
    forget_places: tuple[str, ...] = ()  # paths
    forget_holdings: tuple[HoldingKey, ...] = ()  # deleted only if retracted
    forget_members: tuple[Member, ...] = ()  # deleted unless a newer row has replaced them

    def __bool__(self) -> bool:
        forgets = self.forget_records or self.forget_places or self.forget_holdings or self.forget_members
        return bool(self.rows or self.places or forgets)


@dataclass(frozen=True, slots=True)
class ChunkRange:
    """A run of chunks of one artifact."""

    first: int
    count: int


@dataclass(frozen=True, slots=True)
class OfferItem:
    """One artifact in a transfer: all of it, or only the chunk ranges in `stripes`."""

    record: Record
    stripes: tuple[ChunkRange, ...] = ()  # empty: every chunk


def stores_of(holdings: Iterable[Holding]) -> frozenset[StoreId]:
    """Return the distinct stores that currently hold a copy. Nodes that share an NFS root count once."""
    return frozenset(holding.store for holding in holdings if holding.present)


def newer(ours: Holding | Member | None, theirs: Holding | Member) -> bool:
    """Whether `theirs` replaces `ours`, by the author's sequence number and never by arrival order."""
    return ours is None or theirs.seq > ours.seq


def joined(several: Iterable[Rows]) -> Rows:
    known = list(several)
    if len(known) == 1:
        return known[0]
    return Rows(
        tuple(r for rows in known for r in rows.records),
        tuple(holding for rows in known for holding in rows.holdings),
        tuple(member for rows in known for member in rows.members),
    )
