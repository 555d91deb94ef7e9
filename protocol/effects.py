"""The core's output. The driver executes these effects: `node` on sockets and disks, `simulations` on fakes.

A *durable* effect (`Log`, `Commit`) carries a sequence number and completes asynchronously. The driver groups the
durable effects of any number of events, and answers with `Durable` or `DurableFailed`. Within a group, logs reach the
disk before commits. Every other effect is executed in order, after the preceding ones have *started*.
"""

from dataclasses import dataclass

from protocol.errors import NO_REASON, Reason
from protocol.fleet import Priority
from protocol.log_events import LogEvent
from protocol.messages import Farewell, Message, Prints, TableRows, TableWanted
from protocol.values import NO_DIGEST, Batch, ChunkRange, Digest, NodeId, OfferItem, Place, Record, RecordKey
from protocol.verdict import CopyReport

INLINE_BYTES_MAX = 64 << 10  # above this, a separate file is cheaper than copying the entry in WAL compaction


@dataclass(frozen=True, slots=True)
class Inline:
    """Source of an accepted artifact: the bytes themselves, at most `INLINE_BYTES_MAX`, stored in the WAL entry."""

    content: bytes


@dataclass(frozen=True, slots=True)
class PrivateCopy:
    """Source of an accepted artifact: a private file below `.spore/`, fsynced before the `Put`."""

    place: Place


@dataclass(frozen=True, slots=True)
class Referenced:
    """Source of an accepted artifact: the user's file, too large to copy, hard-linked if possible (`names.held_path`).

    If the file is modified before it is replicated, the version is lost. Without the hard link, also if it is deleted.
    """

    place: Place


Source = Inline | PrivateCopy | Referenced


@dataclass(frozen=True, slots=True)
class Entry:
    """The WAL entry that protects one accepted artifact until it is replicated."""

    record: Record
    source: Source


@dataclass(frozen=True, slots=True)
class Log:
    """Append an entry to the WAL. The driver remembers which WAL entry belongs to `entry.record.key`."""

    seq: int
    entry: Entry


@dataclass(frozen=True, slots=True)
class Commit:
    """Apply a batch to the manifest in one transaction (possibly joined with others)."""

    seq: int
    batch: Batch


@dataclass(frozen=True, slots=True)
class Release:
    """Release the WAL entries of these records, which are replicated or superseded."""

    records: tuple[Record, ...]


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message over the session with `peer`. Without a session it is dropped, and `SessionDown` says so."""

    peer: NodeId
    message: Message


@dataclass(frozen=True, slots=True)
class Dial:
    """Try to open a session. Answered by `SessionUp` or `DialFailed`."""

    peer: NodeId
    address: str


@dataclass(frozen=True, slots=True)
class Hangup:
    """Close the session with `peer` after the queued messages, and log `why`."""

    peer: NodeId
    why: str


@dataclass(frozen=True, slots=True)
class Admit:
    """Admit a second instance of a connected peer, or reject it if `refusal` gives a reason."""

    peer: NodeId
    instance: int
    refusal: str = ""


@dataclass(frozen=True, slots=True)
class StreamRows:
    """Send committed rows to `peer` as `RowsMessage` pages, with back-pressure.

    `only` selects rows by fingerprint (at most `FINGERPRINTS_MAX`); None sends all.
    """

    peer: NodeId
    only: tuple[int, ...] | None = None
    backlog: bool = False  # copied into each page


@dataclass(frozen=True, slots=True)
class StreamPrints:
    """Send the fingerprints of every committed row to `peer` as `Prints` pages, with back-pressure."""

    peer: NodeId


@dataclass(frozen=True, slots=True)
class ComparePrints:
    """Compare a page of fingerprints with the manifest: send the rows that the peer lacks and request the others."""

    peer: NodeId
    prints: Prints


@dataclass(frozen=True, slots=True)
class ServeTable:
    """Send `peer` the page of our metadata tables that it requested; before the first page, all member rows."""

    peer: NodeId
    wanted: TableWanted


@dataclass(frozen=True, slots=True)
class TakeRows:
    """Insert a page of a peer's rows, skipping names and keys that the manifest has. Answered by `RowsTaken`."""

    rows: TableRows


@dataclass(frozen=True, slots=True)
class Upload:
    """Send the data of these offer items to `peer` in one stream. Answered by `Uploaded`."""

    transfer: int
    peer: NodeId
    parcels: tuple[OfferItem, ...]
    priority: Priority = "normal"


@dataclass(frozen=True, slots=True)
class Abandon:
    """Abort an upload to free the uplink for others. Answered by its `Uploaded`."""

    transfer: int
    why: str


@dataclass(frozen=True, slots=True)
class MeasureSends:
    """Measure all uploads, and these downloads by peers. Answered by `SendsMeasured`."""

    downloads: tuple[tuple[NodeId, Digest], ...]


@dataclass(frozen=True, slots=True)
class PauseSends:
    """Pause the transfers with these receivers and first digests, and resume the others.

    With `all_but`, only these run, and uploads to backup buckets pause too.
    """

    routes: tuple[tuple[NodeId, Digest], ...] = ()
    all_but: bool = False

    def stops(self, route: tuple[NodeId, Digest]) -> bool:
        return (route in self.routes) != self.all_but


@dataclass(frozen=True, slots=True)
class Fetch:
    """Download one artifact from any of `sources` into staging. Answered by `Arrived`, with our own node as `peer`."""

    transfer: int
    record: Record
    sources: tuple[NodeId, ...]
    priority: Priority = "normal"
    direct: bool = False  # do not use a relay: this node is the relay
    others: tuple[Record, ...] = ()  # further small artifacts; such a batch comes straight from the first source

    @property
    def records(self) -> tuple[Record, ...]:
        return (self.record, *self.others)


@dataclass(frozen=True, slots=True)
class Pull:
    """Download one range of chunks from `source` into staging. Answered by exactly one `Pulled` with this `number`.

    `transfer` is our own transfer, for which space is reserved.
    """

    number: int
    transfer: int
    record: Record
    source: NodeId
    run: ChunkRange


@dataclass(frozen=True, slots=True)
class CutPull:
    """Cancel the download of one chunk range. A late result for it is ignored."""

    number: int


@dataclass(frozen=True, slots=True)
class Reserve:
    """Reserve disk space for a transfer before its first byte arrives. Answered by `Reserved`.

    A transfer is identified by the peer and the sender's number; our own fetches use our own node as `peer`. The answer
    accounts for chunks that earlier attempts left in staging, so that only the missing ones are requested.
    `only_copies` have no other copy, and so may exceed the built-in disk limits.
    """

    peer: NodeId
    transfer: int
    parcels: tuple[OfferItem, ...]
    only_copies: frozenset[Digest] = frozenset()


@dataclass(frozen=True, slots=True)
class Unreserve:
    """Release the space that a finished or cancelled transfer reserved. Verified chunks stay in staging."""

    peer: NodeId
    transfer: int


@dataclass(frozen=True, slots=True)
class Discard:
    """Delete the chunks of these digests from staging, because no transfer will resume them."""

    digests: tuple[Digest, ...]


@dataclass(frozen=True, slots=True)
class Publication:
    """One version to move to `path` from staging or a local copy. If `path` is None, it is kept below `.spore/`.

    An existing file at `path` is moved aside if its digest is `over`. Any other file there belongs to a user and is not
    touched: the data is then stored at `beside`, or below `.spore/` if `beside` is None.

    With `spare`, no WAL entry or other version needs the private copy, which is deleted after the publication. The
    published file may then be a hard link to it. With `returns`, it is published even if a user once deleted it there.
    `source` is a file with the content that will leave its path, so a private copy may be a hard link to it.
    """

    record: Record
    path: str | None
    over: Digest = NO_DIGEST
    beside: str | None = None
    spare: bool = False
    returns: bool = False
    source: Place | None = None


@dataclass(frozen=True, slots=True)
class Publish:
    """Verify, fsync and rename each item, and fsync its directory. Answered by one `Published` for all items."""

    op: int
    items: tuple[Publication, ...]


@dataclass(frozen=True, slots=True)
class Unlink:
    """Delete these files, each only if its stat is unchanged: a modified file belongs to the user.

    `trash` names the dropped versions and parts in these files, which the collector keeps in the trash. It is empty
    for surplus replicas and spooled copies. `replicas` lists the digests that stop counting against `max_bytes`. With
    `why`, the manifest still lists the files, and the driver posts `Withdrawn` with that reason for each deleted one.
    `borrowed` lists a root peer's files of those versions. They stay, and are copied if the trash gets no other file.
    With `only_unused`, the one file is a user's original. It also stays if it is open, a database or a log.
    Only `retention.versions.deletion` emits this effect.
    """

    places: tuple[Place, ...]
    trash: tuple[Record, ...] = ()
    replicas: tuple[Digest, ...] = ()
    why: str = ""
    borrowed: tuple[Place, ...] = ()
    only_unused: bool = False


@dataclass(frozen=True, slots=True)
class ReadAgain:
    """Rehash our files with this digest after a receiver got wrong bytes. Quarantine and report damaged ones."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class CheckHeld:
    """Check for a peer or this node that the files of `stays` are unchanged. Answered by `HeldChecked`."""

    peer: NodeId
    asked: tuple[Digest, ...]
    stays: tuple[Digest, ...]
    audit: int = 0  # repeated in the answer


@dataclass(frozen=True, slots=True)
class CheckFiles:
    """Withdraw those of these files that are missing, or that a root peer has replaced. Answered by `FilesChecked`."""

    places: tuple[Place, ...]
    versions: tuple[RecordKey, ...]  # repeated in the answer


@dataclass(frozen=True, slots=True)
class CompareRows:
    """Check whether the database `later` has every row of all `earlier` ones, and if so post `RowsContained`.

    Each database is a whole version, or a snapshot's parts followed by its index.
    """

    name: str
    earlier: tuple[tuple[Record, ...], ...]
    later: tuple[Record, ...]


@dataclass(frozen=True, slots=True)
class Mark:
    """Write a marker file into our store, so that peers can detect that they share the same file system."""

    nonce: bytes


@dataclass(frozen=True, slots=True)
class LookForMark:
    """Check whether `peer` shares our store by looking for its marker file. Answered by `MarkSeen`."""

    peer: NodeId
    nonce: bytes


@dataclass(frozen=True, slots=True)
class ClaimFiles:
    """From now on, lock each file with a claim file before ingesting it, because other nodes share this root."""


@dataclass(frozen=True, slots=True)
class Index:
    """Stat the file that another node on our shared root wrote at this path, to record it. Answered by `Indexed`."""

    record: Record
    path: str


@dataclass(frozen=True, slots=True)
class ListPrivate:
    """List the private files of these nodes in our root that our manifest lacks. Answered by `PrivateListed`."""

    nodes: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Post `Timer(token)` at `at_ms`. Setting a token again replaces its earlier timer."""

    token: str
    at_ms: int


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a request, such as a put, wait, remove or get. `error` is empty on success."""

    request: int
    error: Reason = NO_REASON
    record: Record | None = None
    copies: int = 0
    durable: bool = False
    audit: CopyReport | None = None
    unasked: tuple[NodeId, ...] = ()  # the holders that a `CheckHolders` relies on, but could not reach


@dataclass(frozen=True, slots=True)
class Scan:
    """Read a page of records with their holdings, in key order after `after`. Answered by `Scanned`.

    An `unhurried` scan pauses for half of the time. Among records older than `alike_before`, the driver may return
    only the oldest of those that are *alike*: sole live versions of one kind and origin, which are no conflict copies
    and ask for no extra copies, with the same two or more holders, and stored here in the same way or not at all. It
    always returns the page's last record.
    """

    op: int
    after: tuple[str, int, str]
    limit: int
    unhurried: bool = False
    alike_before: int = 0  # a timestamp


@dataclass(frozen=True, slots=True)
class Report:
    """A log event. `level` is debug, info, warning or error."""

    level: str
    event: LogEvent
    message: str


@dataclass(frozen=True, slots=True)
class DocumentChanged:
    """A page of the signed document `name` in `folder` was committed. The driver reads and verifies it."""

    folder: str
    name: str


@dataclass(frozen=True, slots=True)
class Exit:
    """Stop the agent after the final flush.

    `unsafe` lists the artifacts accepted here that are not durable. `farewell` is None if nothing was at risk.
    """

    unsafe: tuple[Record, ...]
    farewell: Farewell | None = None


Effect = (
    Log
    | Commit
    | Release
    | Send
    | Dial
    | Hangup
    | Admit
    | StreamRows
    | StreamPrints
    | ComparePrints
    | ServeTable
    | TakeRows
    | Upload
    | Abandon
    | MeasureSends
    | PauseSends
    | Fetch
    | Pull
    | CutPull
    | Reserve
    | Unreserve
    | Discard
    | Publish
    | Unlink
    | CheckHeld
    | CheckFiles
    | ReadAgain
    | CompareRows
    | Mark
    | LookForMark
    | ClaimFiles
    | Index
    | ListPrivate
    | SetTimer
    | Answer
    | Scan
    | Report
    | DocumentChanged
    | Exit
)
Effects = list[Effect]
