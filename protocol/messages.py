"""The messages that nodes exchange over a session.

| message | sent by | answered by |
|---|---|---|
| Hello | both sides, first | the other's Hello |
| RowsMessage | any node, after a commit or on request | nothing, or newer rows |
| CellsMessage | any node, each gossip interval | nothing if equal, else RowsMessage, Lacking, CellsWanted or Prints |
| CellsWanted | a node that could not decode the first cells | CellsMessage |
| Lacking | a node that lacks rows | RowsMessage |
| Prints | a node whose difference is too large for cells, in pages | RowsMessage, Lacking |
| TableWanted | a node that lacks very many rows | TablePage |
| Offer | a node with data for the receiver | Take |
| Take | the receiver, once it has reserved space | a bulk upload, which Receipt answers |
| Receipt | the receiver, after committing its holdings | nothing; it ends the transfer |
| UploadRequest | a node that wants data uploaded to it | Offer |
| IndirectQuery | a node that cannot reach a store, through a third node | IndirectQuery, by the same route |
| Confirm | a holder that wants to evict its copies, or runs an audit | Confirmed |
| Confirmed | another holder, after checking its files | nothing |
| Farewell | a leaving node that had artifacts at risk, before Goodbye | nothing |
| Pieces | a downloader of a large artifact, to other downloaders and its source | Fetchers, from a holder |
| Fetchers | a holder, to the nodes that download from it | nothing; they exchange Pieces |
| Unreachable | a sender that cannot connect to the receiver of its offer | nothing; the receiver fetches |
| RootPeerHello | a node whose store has the receiver's UUID | the receiver's own RootPeerHello |
| Goodbye | a node that leaves | the session ends |
| ScopeWanted | a guest | RowsMessage, then ScopePage |

Membership messages are in `swim.claims`. Encoding and bounds are in `wire.codec`.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from protocol.errors import NO_REASON, Code, Limit, Reason, code_in
from protocol.sketch.cells import PREFIX_CELLS, Cells
from protocol.swim import claims
from protocol.values import (
    ChunkRange,
    Digest,
    Hlc,
    Holding,
    HoldingKey,
    Member,
    NodeId,
    OfferItem,
    RecordKey,
    Rows,
    StoreId,
)

TableRow = tuple[Any, ...]  # a record or a holding with the columns of the manifest, in their order
BEFORE_HOLDINGS, BEFORE_RECORDS = HoldingKey(b"", "", b""), RecordKey("", 0, "")  # where the tables begin
LISTED_RUNS_MAX = 8  # in a `ScopeWanted`; each costs the member several scans


@dataclass(frozen=True, slots=True)
class Hello:
    """Opens a session.

    `boot` numbers the node's runs. `fold` is the checksum of its rows, which lets equal nodes skip a comparison.
    `incarnation` and `instance` are its SWIM identity. `release` and `features` decide whether the sender is admitted
    (see gossip/capabilities.py). Their defaults describe an agent that omits them, which is refused.
    """

    cluster: str
    member: Member
    boot: int
    fold: tuple[int, int]
    incarnation: int
    instance: int
    release: str = ""  # the name of the sender's release
    features: str = ""  # separated by spaces


@dataclass(frozen=True, slots=True)
class RowsMessage:
    """Committed rows: pushed to both ring neighbours when new, or streamed to a peer that may lack them.

    `backlog` marks a page of a long stream, after which more follows at once. `routine` says that the receiver may
    batch all of the rows. Their authors have committed them, but the sender may not have.
    """

    rows: Rows
    backlog: bool = False
    routine: bool = False


@dataclass(frozen=True, slots=True)
class Hurry:
    """Asks every node to forward its batch of routine rows for a read on `reader`, or answers that request."""

    reader: NodeId
    number: int
    answer: bool = False


@dataclass(frozen=True, slots=True)
class Subscribe:
    """Says whether the sender, which has no address, wants the receiver's gossip. A new session starts with True."""

    wanted: bool


@dataclass(frozen=True, slots=True)
class CellsMessage:
    """A summary (sketch) of the sender's rows, from which the receiver computes which rows differ."""

    cells: Cells


@dataclass(frozen=True, slots=True)
class CellsWanted:
    """Requests a longer sketch of `count` cells, because the last was too short to reveal the differing rows.

    A node that is catching up begins a comparison with `CATCH_UP_REQUEST`. Every later round asks for more cells.
    """

    count: int


CATCH_UP_REQUEST = CellsWanted(PREFIX_CELLS)


@dataclass(frozen=True, slots=True)
class Lacking:
    """Requests the rows with these fingerprints, or all rows if the list is empty.

    `backlog` marks the request as part of a bulk catch-up, and the reply repeats it.
    """

    fingerprints: tuple[int, ...]
    backlog: bool = False


@dataclass(frozen=True, slots=True)
class Prints:
    """One sorted page of the sender's row fingerprints: those whose 24-bit prefix is in [`first`, `end`).

    The page that starts at `PREFIXES` has the rows without data, whose fingerprints have no prefix.
    """

    first: int
    end: int
    fingerprints: Sequence[int]


@dataclass(frozen=True, slots=True)
class TableWanted:
    """Requests one page of the holdings or records after this key whose timestamps are at least `since`."""

    after: HoldingKey | RecordKey
    since: Hlc


@dataclass(frozen=True, slots=True)
class TablePage:
    """The rows after a key, ascending, as manifest columns. An empty page ends the table."""

    after: HoldingKey | RecordKey
    columns: Sequence[Sequence[Any]]


@dataclass(frozen=True, slots=True)
class TableRows:
    """Rows of a `TablePage` as raw tuples, which avoids building a million objects."""

    records: Sequence[TableRow] = ()
    holdings: Sequence[TableRow] = ()


@dataclass(frozen=True, slots=True)
class Offer:
    """Offers artifacts to the receiver. `transfer` is the sender's number.

    `answers` is the receiver's transfer number if the offer answers an `UploadRequest`, else 0. With `pull`, the offer
    has one large artifact, which the receiver may download piece by piece instead (see transfers/swarm.py).
    """

    transfer: int
    parcels: tuple[OfferItem, ...]
    answers: int = 0
    pull: bool = False


@dataclass(frozen=True, slots=True)
class Take:
    """Answers an offer, with one entry per item.

    `refused[i]` is "" to accept, else the reason. `missing[i]` lists the chunk ranges still needed (empty: all).
    `room_bytes[i]` and `limits[i]` are that `Reason`'s fields. Both are empty if no limit is exceeded.
    """

    transfer: int
    refused: tuple[str, ...]
    missing: tuple[tuple[ChunkRange, ...], ...]
    room_bytes: tuple[int | None, ...] = ()
    limits: tuple[Limit, ...] = ()


@dataclass(frozen=True, slots=True)
class Receipt:
    """Confirms that the copies in `holdings` are verified and durably stored. `failed` says why others are not."""

    transfer: int
    holdings: tuple[Holding, ...]
    failed: tuple[tuple[Digest, str], ...] = ()


@dataclass(frozen=True, slots=True)
class UploadRequest:
    """Asks a holder to upload these digests. Used for batches of small artifacts, and if it cannot be dialled."""

    transfer: int
    digests: tuple[Digest, ...]


@dataclass(frozen=True, slots=True)
class Confirm:
    """Asks whether the receiver holds these digests.

    It is sent before an eviction, and the receiver then keeps its copies for a while. With an `audit` number, it is
    sent before the nodes in `ending` are destroyed (see shutdown/audit.py). `checksums` identify the sender's records
    of each digest (see replication/copy_questions.py).
    """

    digests: tuple[Digest, ...]
    audit: int = 0
    ending: tuple[NodeId, ...] = ()
    checksums: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Confirmed:
    """Confirms that the sender has just checked its copies in `held`, and keeps them for at least two minutes.

    `spared` lists older checkpoints for which the sender makes no new copy while one exists. The answer to an `audit`
    (`spore safe`) repeats its number, and promises only that the files were there. If the sender's records differ for
    the copies in `differing`, it confirms nothing, and the receiver repeats its question with those records.
    """

    asked: tuple[Digest, ...]
    held: tuple[Digest, ...]
    spared: tuple[Digest, ...] = ()
    audit: int = 0
    differing: tuple[Digest, ...] = ()


@dataclass(frozen=True, slots=True)
class Saved:
    """Part of a leaving node's final report: how many artifacts and bytes one peer acknowledged."""

    node: NodeId
    artifacts: int
    bytes: int


@dataclass(frozen=True, slots=True)
class Unsafe:
    """Part of a leaving node's final report: an under-replicated artifact, its remote copies and the reason."""

    key: RecordKey
    digest: Digest
    size: int
    copies: int
    why: str


@dataclass(frozen=True, slots=True)
class Farewell:
    """The report of a final flush: how much was at risk, which nodes received it, and what is not durable.

    `unsafe` counts the artifacts that are not durable, and `lost` those of them without a remote copy. `named` lists
    them, the lost ones first.
    """

    artifacts: int
    bytes: int
    saved: tuple[Saved, ...]
    unsafe: int
    unsafe_bytes: int
    lost: int
    lost_bytes: int
    named: tuple[Unsafe, ...]


@dataclass(frozen=True, slots=True)
class Pieces:
    """The pieces of an artifact that a downloader has and has requested, as bit sets."""

    digest: Digest
    have: int
    asked: int


@dataclass(frozen=True, slots=True)
class Fetchers:
    """Lists the other nodes that are downloading this artifact."""

    digest: Digest
    nodes: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class Unreachable:
    """The sender of an offer cannot connect to the receiver, which should fetch the accepted items instead."""

    transfer: int


@dataclass(frozen=True, slots=True)
class IndirectQuery:
    """Asks the node `asked` which of these versions it stores, or carries its answer. A third node relays both."""

    asker: NodeId
    asked: NodeId
    keys: tuple[RecordKey, ...]
    answer: bool


@dataclass(frozen=True, slots=True)
class RootPeerHello:
    """Asks a node with the same store UUID to look for our marker file, to prove that both share one root."""

    store: StoreId
    nonce: bytes


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The sender is leaving on purpose, so peers do not suspect it."""

    why: str


@dataclass(frozen=True, slots=True)
class ScopeWanted:
    """A guest requests the `first` or the next page of the rows in its scope. With `follow`, also all later changes."""

    first: bool
    follow: bool = False
    runs: tuple[str, ...] = ()  # limits the listing to these runs and the cluster's records


@dataclass(frozen=True, slots=True)
class ScopePage:
    """Follows the rows of one page of a guest's scope, and says whether there are `more`."""

    more: bool


AboutRows = RowsMessage | Hurry | Subscribe | CellsMessage | CellsWanted | Lacking | Prints | TableWanted | TablePage
AboutBytes = (
    Offer
    | Take
    | Receipt
    | UploadRequest
    | Unreachable
    | Pieces
    | Fetchers
    | Confirm
    | Confirmed
    | RootPeerHello
    | IndirectQuery
)
Message = Hello | Farewell | Goodbye | AboutRows | AboutBytes | ScopeWanted | ScopePage | claims.Message

HAVE = "have"  # a success: the receiver already holds the digest and has committed the offered record
BUSY = "busy"  # a temporary refusal: the receiver has too many transfers
FETCHING = "fetching"  # an acceptance: the receiver downloads it piece by piece, and a receipt follows
WRONG_BYTES = "wrong bytes"  # part of a receipt's failure reason if the data did not match its digest
LEAVING = "leaving"  # the receiver is about to stop
# An offer that does not fit on a disk is refused with one of these phrases. Do not reword them: 0.9.0 reads them too.
NO_SPACE = re.compile(r"used and its cap is|less than min_free_bytes|holds its limit of")
OVER_QUOTA = "the guest token's quota is"  # begins the refusal of a guest's offer

# The wire format carries no error codes, so a peer's refusal is classified by its words.
_REFUSAL_CODES = (
    (re.compile(f"^(?:{BUSY}|{HAVE})$"), Code.QUEUED),
    (re.compile(f"^{LEAVING}$"), Code.PEER_LEAVING),
    (re.compile(WRONG_BYTES), Code.CHECKSUM_MISMATCH),
    (re.compile(f"{NO_SPACE.pattern}|is at its cap|does not take writes"), Code.PEER_NOT_ACCEPTING),
)


def take_of(transfer: int, verdicts: Sequence[str], missing: Sequence[tuple[ChunkRange, ...]] = ()) -> Take:
    """Return the answer to an offer, with the room and the limits that its refusals state."""
    take = Take(transfer, tuple(verdicts), tuple(missing) or ((),) * len(verdicts))
    reasons = [why if isinstance(why, Reason) else NO_REASON for why in verdicts]
    limits = tuple(why.limit for why in reasons)
    return replace(take, room_bytes=tuple(why.room_bytes for why in reasons), limits=limits) if any(limits) else take


def refusal_in(take: Take, position: int) -> Reason:
    """Return the refusal of one item. The answer's fields override its text."""
    why = refusal_reason(take.refused[position], Code.PEER_REJECTED)
    room_bytes = take.room_bytes[position] if take.room_bytes else None
    return Reason(why.code, why, room_bytes, take.limits[position] if take.limits else why.limit)


def refusal_reason(text: str, default: Code) -> Reason:
    """Classify a peer's refusal or an upload error by its text. A `Reason` keeps its code."""
    code = next((code for words, code in _REFUSAL_CODES if words.search(text)), default)
    limit = Limit.DISK if NO_SPACE.search(text) else Limit.NONE
    return Reason(code_in(text, code), text, limit=Limit.QUOTA if OVER_QUOTA in text else limit)


def with_room(refusal: str, room_bytes: int) -> Reason:
    """Add the room for replicas to a refusal for space. The text repeats it for users."""
    return Reason(Code.DISK_FULL, f"{refusal} (room for replicas: {room_bytes} bytes)", room_bytes, Limit.DISK)
