"""The values every layer speaks of: records, holdings, members and the artifact they are about.

All are frozen. A *record* says that a version of a name exists, a *holding* says where its bytes lie, a *member*
says what a node tells of itself. These three are the rows that every node ends up with; nothing else is replicated.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from protocol.names import kind_in

NodeId = str
Digest = bytes  # 32 bytes: the root over size and chunk digests (see chunks.py)
StoreId = bytes  # 16 bytes: the UUID written in <root>/.spore/store
Hlc = int  # 48 bits of milliseconds since 1970, 16 bits of counter (see clock.py)

DIGEST_BYTES = 32
STORE_BYTES = 16
COPIES_ASKED = "copies"  # a meta field: see `Record.copies_asked`
SNAPSHOT_MARK = ("snapshot", "sqlite")  # in a record's meta: the bytes are a database and must pass its check
LINK_MARK = ("link", "file")  # in a record's meta: at its origin the path of its name is a link, which stays one
OPEN_MARK = ("open", "file")  # the same, of a file that its program was still writing: it goes on there
CONFLICT_OF = "sibling"  # a meta field: see `Record.conflict_of`
ROTATED_MARK = ("rotated", 1)  # the same, of a put whose user has the original: our copy may go as those of others do
MODIFIED = "mtime"  # a meta field: see `clock.modified_ns`
STAND_IN = "rank"  # a meta field: see `Record.ranked_by`
SAVED = "saved"  # a meta field: see `clock.saved_stamp`
SAVED_NS = "saved_ns"  # a meta field of a put, never stored: the save time, where it is not the modification time
SPACE_MARK = ("room", 1)  # in a tombstone's meta: a full fleet deleted the checkpoint (see copies/rotation.py)
DELETED_BYTES = "bytes"  # a meta field of a tombstone: see `Record.deletes`
DELETED_ORIGIN, DELETED_STAMP = "origin", "stamp"  # likewise: see `Record.deleted_version`
FAILED_STORE = (0, 1)  # as a member's capacity and use, which no disk reports: older releases store and forward it
NO_DIGEST = bytes(DIGEST_BYTES)  # stands in tombstones and other records without bytes


class State(enum.IntEnum):
    """What a record says of its version: there to be kept, deleted by a user, or expired by rule."""

    LIVE = 0
    DELETED = 1
    EXPIRED = 2


STATES = tuple(State)  # by number: an index is ten times as fast as the enumeration's own look-up


class RecordKey(NamedTuple):
    """The identity of a version: two versions of one name differ in stamp or origin."""

    name: str
    hlc: Hlc
    origin: NodeId


@dataclass(frozen=True, slots=True)
class Record:
    """One version of a named artifact; made by the node that accepted it, kept by every node.

    `digest` identifies the bytes, `blake3` is the plain hash of the file for outside tools, `mode` holds permission
    bits, `meta` is carried along unread: fields a later version adds go there and survive older nodes.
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
    meta: tuple[tuple[str, str | int], ...] = ()
    key: RecordKey = field(init=False, repr=False, compare=False)  # asked for a dozen times on its way

    def __post_init__(self) -> None:
        object.__setattr__(self, "key", RecordKey(self.name, self.hlc, self.origin))

    @property
    def kind(self) -> str:
        return kind_in(self.name)

    def deletes(self, digest: Digest) -> bool:
        """Whether this tombstone names these bytes: a copy of them is what was deleted, however new its file looks.
        A live record names those of removed versions (see removals.py)."""
        return (DELETED_BYTES, digest.hex()) in self.meta

    @property
    def deleted_version(self) -> tuple[Hlc, NodeId] | None:
        """Which version this tombstone means, and all older ones of its writer; None where an older release made it."""
        said = dict(self.meta)
        stamp = said.get(DELETED_STAMP)
        return (stamp, str(said.get(DELETED_ORIGIN, ""))) if isinstance(stamp, int) else None

    @property
    def copies_asked(self) -> int:
        """How many copies whoever put it asked for, where that is more than policy makes, or keeps; else 0."""
        return copies_asked(self.meta)

    @property
    def conflict_of(self) -> str:
        """The name whose version this was, when it got one of its own since that goes on without it (see conflicts.py);
        else ""."""
        return text_in(self.meta, CONFLICT_OF)

    @property
    def ranked_by(self) -> bytes:
        """What ranks the stores for it: its digest, unless some of it was sent ahead (see copies/guesses.py)."""
        return (self.meta and text_in(self.meta, STAND_IN).encode()) or self.digest

    @property
    def order(self) -> tuple[Hlc, NodeId]:
        """Sorts the versions of one name: the stamp decides, the origin breaks ties."""
        return (self.hlc, self.origin)


def copies_asked(meta: tuple[tuple[str, str | int], ...]) -> int:
    """The number that stands in the meta fields of a put or a record; 0 where there is none."""
    return number_in(meta, COPIES_ASKED) or 0


def number_in(meta: tuple[tuple[str, str | int], ...], wanted: str) -> int | None:
    """The first number under this key. A loop, as in `text_in`: each record is asked twenty times on its way, and a
    generator takes five times as long."""
    for key, said in meta:
        if key == wanted and isinstance(said, int):
            return said
    return None


def text_in(meta: tuple[tuple[str, str | int], ...], wanted: str) -> str:
    """What stands first under this key; "" where nothing does."""
    for key, said in meta:
        if key == wanted:
            return str(said)
    return ""


class HoldingKey(NamedTuple):
    digest: Digest
    node: NodeId
    store: StoreId


class Holding(NamedTuple):
    """Node N: "store S has digest D, verified and fsynced" (or no longer has). Said by N alone, ordered by `seq`."""

    node: NodeId
    store: StoreId
    digest: Digest
    seq: int
    present: bool = True

    @property
    def key(self) -> HoldingKey:
        return HoldingKey(self.digest, self.node, self.store)


class Presence(enum.IntEnum):
    """What a member says of its own presence; whether it is alive is for its peers to find out."""

    IN = 0
    LEFT = 1


@dataclass(frozen=True, slots=True)
class Member:
    """What a node says of itself: the facts placement needs, and what it would lose if it died now.

    `accepting` is one bit with hysteresis (the disk cap); `capacity_bytes` and `used_bytes` are informative.
    `address` is empty for a node that can only dial out.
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
        """Whether the node reports that its store has failed."""
        return (self.capacity_bytes, self.used_bytes) == FAILED_STORE


@dataclass(frozen=True, slots=True)
class Rows:
    """A handful of replicated rows, as they travel and as they are committed."""

    records: tuple[Record, ...] = ()
    holdings: tuple[Holding, ...] = ()
    members: tuple[Member, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.records or self.holdings or self.members)

    def __add__(self, other: Rows) -> Rows:
        return Rows(self.records + other.records, self.holdings + other.holdings, self.members + other.members)


@dataclass(frozen=True, slots=True)
class Place:
    """Where a digest's bytes lie in our own store, and how the file looked when that was last true.

    `path` is relative to the root. A file whose stat differs from this is another file: it is never served as
    `digest`. `private` files lie below `.spore/`, where nobody else writes. NO_DIGEST stands for what is nobody's copy
    and left alone: a user's file under a name that was deleted before anybody knew of it, a link to a file, and a file
    that a program was still writing.
    """

    path: str
    digest: Digest
    device: int
    inode: int
    size: int
    mtime_ns: int
    private: bool = False
    published: bool = field(default=False, compare=False)  # we put it there for others: no user's own file

    def left_alone(self) -> Place:
        return replace(self, digest=NO_DIGEST, published=False)


@dataclass(frozen=True, slots=True)
class Batch:
    """What one `Commit` changes in the manifest: rows and places to put, and what to drop."""

    rows: Rows = Rows()
    places: tuple[Place, ...] = ()
    forget_records: tuple[RecordKey, ...] = ()
    forget_places: tuple[str, ...] = ()  # paths
    forget_holdings: tuple[HoldingKey, ...] = ()  # those that are withdrawn

    def __bool__(self) -> bool:
        return bool(self.rows or self.places or self.forget_records or self.forget_places or self.forget_holdings)


@dataclass(frozen=True, slots=True)
class ChunkRange:
    """A run of chunks of one artifact."""

    first: int
    count: int


@dataclass(frozen=True, slots=True)
class OfferItem:
    """One artifact in a transfer: the whole of it, or only these stripes."""

    record: Record
    stripes: tuple[ChunkRange, ...] = ()  # empty: every chunk


def stores_of(holdings: Iterable[Holding]) -> frozenset[StoreId]:
    """The distinct stores that hold, whoever said so: an NFS group counts once."""
    return frozenset(holding.store for holding in holdings if holding.present)


def newer(ours: Holding | Member | None, theirs: Holding | Member) -> bool:
    """Whether `theirs` replaces `ours`: the author's own sequence decides, never arrival."""
    return ours is None or theirs.seq > ours.seq


def joined(several: Iterable[Rows]) -> Rows:
    """All of these rows as one, in order."""
    known = list(several)
    if len(known) == 1:
        return known[0]
    return Rows(
        tuple(record for rows in known for record in rows.records),
        tuple(holding for rows in known for holding in rows.holdings),
        tuple(member for rows in known for member in rows.members),
    )
