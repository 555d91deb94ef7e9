"""What nodes say to each other over a session: the messages, who sends them and what answers.

| message | sent by | answered by |
|---|---|---|
| Hello | both sides, first | the other's Hello |
| RowsMessage | anyone, after a commit; who was asked for rows | nothing (older rows by the newer ones) |
| CellsMessage | anyone, each gossip interval | nothing when equal, else RowsMessage, Lacking, CellsWanted or Prints |
| CellsWanted | who could not resolve the first cells | CellsMessage |
| Lacking | who lacks rows | RowsMessage |
| Prints | who differs by more than cells resolve, in pages | RowsMessage, Lacking |
| TableWanted | who lacks very many rows, of a peer that knows tables | TablePage |
| Offer | a node with bytes for the receiver | Take |
| Take | the receiver, once it has reserved room | the bytes (a bulk upload), then Receipt |
| Receipt | the receiver, after the commit of its holdings | nothing; it ends the transfer |
| UploadRequest | a node that wants bytes uploaded | Offer |
| Inquiry | who cannot reach a store, by way of a third node | Inquiry with the answer, the same way |
| Confirm | a holder that wants to evict its copies, or runs an audit | Confirmed |
| Confirmed | another holder, once it has looked at its files | nothing |
| Farewell | a node that leaves with something at risk, before its goodbye | nothing |
| Pieces | who fetches a large artifact, to those who fetch it too and to its source | Fetchers, from a holder |
| Fetchers | a holder, to those who fetch from it | nothing; they tell each other what they have |
| Unreachable | who cannot dial the receiver of its offer | nothing; the receiver fetches |
| RootPeerHello | a node whose store has the receiver's UUID | the receiver's own RootPeerHello |
| Goodbye | a node that leaves | the session ends |

What they say of who is alive stands in `claims.py`. Encoding and bounds are in `codec.py`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from protocol.errors import Code, Reason, code_in
from protocol.sketch.cells import Cells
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


@dataclass(frozen=True, slots=True)
class Hello:
    """Opens a session. `boot` tells one life of a node from the next; `fold` spares equal nodes a comparison;
    `incarnation` and `instance` are what the node says of its own life (see claims.py); `folders`, whether it knows
    folders as artifacts: older releases do not; `tables`, the same of `TableWanted`."""

    cluster: str
    member: Member
    boot: int
    fold: tuple[int, int]
    incarnation: int
    instance: int
    folders: bool = False
    tables: bool = False


@dataclass(frozen=True, slots=True)
class RowsMessage:
    """Committed rows: told at once to both ring neighbours when new, streamed in pages to a peer that may lack them.

    `backlog`: of a stream of all that the receiver lacks; more follows at once.
    """

    rows: Rows
    backlog: bool = False


@dataclass(frozen=True, slots=True)
class CellsMessage:
    """The first cells of the sender's sketch: from them the receiver reads what differs (see anti_entropy.py)."""

    cells: Cells


@dataclass(frozen=True, slots=True)
class CellsWanted:
    """The difference was not resolved: send this many cells, from the first on."""

    count: int


@dataclass(frozen=True, slots=True)
class Lacking:
    """Send me the rows with these fingerprints; none named means every row.

    `backlog`: the answer to one page of many (`Prints`); the rows are to say so as well.
    """

    fingerprints: tuple[int, ...]
    backlog: bool = False


@dataclass(frozen=True, slots=True)
class Prints:
    """All fingerprints that the sender has with a prefix from `first` up to, not with, `end`, ascending.

    The page from `PREFIXES` on is that of the rows without bytes, whose fingerprints have no prefix.
    """

    first: int
    end: int
    fingerprints: Sequence[int]


@dataclass(frozen=True, slots=True)
class TableWanted:
    """Send me the holdings, or the records, that follow this key and have a stamp from `since` on: one page."""

    after: HoldingKey | RecordKey
    since: Hlc


@dataclass(frozen=True, slots=True)
class TablePage:
    """The rows that follow a key, ascending, column by column as the manifest has them; none: the table has ended."""

    after: HoldingKey | RecordKey
    columns: Sequence[Sequence[Any]]


@dataclass(frozen=True, slots=True)
class TableRows:
    """Rows of such a page, as they go between the core and the manifest: a million are never made into values."""

    records: Sequence[TableRow] = ()
    holdings: Sequence[TableRow] = ()


@dataclass(frozen=True, slots=True)
class Offer:
    """I have these for you: `transfer` is the sender's number; stripes name the part meant for this receiver.

    `answers` is the receiver's own transfer number when the offer answers an `UploadRequest` (else 0). `pull`: one
    large artifact, which the receiver may get piece by piece instead of being sent it (see swarm.py).
    """

    transfer: int
    parcels: tuple[OfferItem, ...]
    answers: int = 0
    pull: bool = False


@dataclass(frozen=True, slots=True)
class Take:
    """What the receiver of an offer wants of it, aligned with its parcels.

    `refused[i]`: "" to take, else the reason in a sentence; `missing[i]`: stripes still needed (empty: all).
    """

    transfer: int
    refused: tuple[str, ...]
    missing: tuple[tuple[ChunkRange, ...], ...]


@dataclass(frozen=True, slots=True)
class Receipt:
    """These holdings are verified, fsynced, renamed and committed; those digests failed, each with the reason."""

    transfer: int
    holdings: tuple[Holding, ...]
    failed: tuple[tuple[Digest, str], ...] = ()


@dataclass(frozen=True, slots=True)
class UploadRequest:
    """Offer me these: used for small artifacts (many to a stream) and towards nodes that cannot be dialled."""

    transfer: int
    digests: tuple[Digest, ...]


@dataclass(frozen=True, slots=True)
class Confirm:
    """Check whether you hold these. Sent before the sender evicts its copies, and the receiver then keeps its own for a
    while; or, with the number of an `audit`, before the nodes in `ending` are destroyed (see departure/audit.py)."""

    digests: tuple[Digest, ...]
    audit: int = 0
    ending: tuple[NodeId, ...] = ()


@dataclass(frozen=True, slots=True)
class Confirmed:
    """Of what was `asked`, the sender looked at these files just now, and keeps them for two minutes at least. Of those
    that are `spared` it makes no new copy while there is one: newer ones of their series have taken their place.
    The answer to an `audit` repeats its number, and promises only that the files were there."""

    asked: tuple[Digest, ...]
    held: tuple[Digest, ...]
    spared: tuple[Digest, ...] = ()
    audit: int = 0


@dataclass(frozen=True, slots=True)
class Saved:
    """In a farewell: so many artifacts and bytes have the receipt of this node."""

    node: NodeId
    artifacts: int
    bytes: int


@dataclass(frozen=True, slots=True)
class Unsafe:
    """In a farewell: one artifact that is not durable, with the copies it has elsewhere, and why it has no more."""

    key: RecordKey
    digest: Digest
    size: int
    copies: int
    why: str


@dataclass(frozen=True, slots=True)
class Farewell:
    """The report of a last flush: what was at risk, who has it now, and what is not safe.

    `unsafe` counts what is not durable, `lost` what of it nobody else has; `named` lists them, the latter first.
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
    """What the sender has of an artifact that it fetches, and what is under way to it: sets of pieces, as bits."""

    digest: Digest
    have: int
    asked: int


@dataclass(frozen=True, slots=True)
class Fetchers:
    """Others who fetch this artifact now."""

    digest: Digest
    nodes: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class Unreachable:
    """The sender of an offer cannot dial its receiver: what was taken is to be fetched instead."""

    transfer: int


@dataclass(frozen=True, slots=True)
class IndirectQuery:
    """Which of these artifacts `asked` holds and knows: a question of `asker`, or the answer, passed on by a node that
    reaches both."""

    asker: NodeId
    asked: NodeId
    keys: tuple[RecordKey, ...]
    answer: bool


@dataclass(frozen=True, slots=True)
class RootPeerHello:
    """My store has this UUID, which is yours: look for the mark with this nonce in it (see shared_root.py)."""

    store: StoreId
    nonce: bytes


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The sender leaves now, and says so; it is not suspected."""

    why: str


AboutRows = RowsMessage | CellsMessage | CellsWanted | Lacking | Prints | TableWanted | TablePage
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
Message = Hello | Farewell | Goodbye | AboutRows | AboutBytes | claims.Message

HAVE = "have"  # good news: the receiver's store holds the digest already, and its manifest the record that is offered
BUSY = "busy"  # a refusal that passes soon: the receiver has its hands full
FETCHING = "fetching"  # no refusal: the receiver gets it piece by piece, and its receipt follows
WRONG_BYTES = "wrong bytes"  # stands in the reason of a receipt whose receiver got what is not the digest's
LEAVING = "leaving"  # the receiver is about to stop
# Every release refuses an offer that does not fit on its disk with one of these phrases.
NO_SPACE = re.compile(r"used and its cap is|less than min_free_bytes|holds its limit of")

# The wire format carries no error codes, so a peer's refusal is classified by the words that every release uses.
_REFUSAL_CODES = (
    (re.compile(f"^(?:{BUSY}|{HAVE})$"), Code.QUEUED),
    (re.compile(f"^{LEAVING}$"), Code.PEER_LEAVING),
    (re.compile(WRONG_BYTES), Code.CHECKSUM_MISMATCH),
    (re.compile(f"{NO_SPACE.pattern}|is at its cap|does not take writes"), Code.PEER_NOT_ACCEPTING),
)


def refusal_reason(text: str, default: Code) -> Reason:
    """Return a peer's refusal, or the error of a push, with a code. A `Reason` keeps its own."""
    code = next((code for words, code in _REFUSAL_CODES if words.search(text)), default)
    return Reason(code_in(text, code), text)
