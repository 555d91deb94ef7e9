"""The core's input. The driver turns network, disk, timer and user activity into these events.

They are grouped by their usual sender.
"""

from dataclasses import dataclass

from protocol.effects import Entry, Source
from protocol.fleet import Fleet
from protocol.messages import Hello, Message, TableRows
from protocol.scope import GuestScope
from protocol.values import ChunkRange, Digest, Holding, NodeId, Place, Record, RecordKey

# --- from the agent's start, configuration and timers ---


@dataclass(frozen=True, slots=True)
class Boot:
    """The first event, with the unreleased WAL entries and the highest timestamp that this node is known to have used.

    `backups` lists the pending versions that an earlier run verified in a bucket. `acknowledged` has the stored
    items of `TemporaryNames.acknowledged`.
    """

    pending: tuple[Entry, ...]
    last_hlc: int
    backups: tuple[BackupVerified, ...] = ()
    acknowledged: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True)
class FleetChanged:
    fleet: Fleet


@dataclass(frozen=True, slots=True)
class ScopeChanged:
    """This guest has a certificate with another scope."""

    scope: GuestScope


@dataclass(frozen=True, slots=True)
class Timer:
    token: str


# --- from writers: the ingestor, the streams and users' commands ---


@dataclass(frozen=True, slots=True)
class Put:
    """A new artifact whose data is already safe in `source`. The core decides whether it is a new version."""

    request: int  # 0 if nobody waits for an answer

    # The artifact; see `Record`.
    name: str
    digest: Digest
    blake3: Digest
    size: int
    mode: int
    source: Source

    # How the agent found it.
    place: Place | None = None  # the user's file in the root, or None for data from the CLI; a symlink has no digest
    known: bool = True  # False if a scan found the file without knowing its history; it then outranks no version
    # The write was observed or came from the CLI. A scan may instead find a replica that we wrote just before a crash.
    live: bool = True
    watched: bool = False  # only the file watcher waits for the answer

    # What its record says about it and about earlier versions.
    meta: tuple[tuple[str, str | int], ...] = ()
    # The versions that it does not continue, such as those of a recreated database. Each is kept as `NAME~<label>`.
    apart: tuple[tuple[Record, str], ...] = ()
    above: int = 0  # a timestamp that it must exceed: that of the snapshot which an index continues

    # With `wait_copies`, the answer waits for that many receipts, as for an `Await`.
    wait_copies: int = 0
    wait_domains: int = 0
    deadline_ms: int = 0


@dataclass(frozen=True, slots=True)
class PutsAhead:
    """A hint that puts with these names, digests and paths follow, so that their rows can be looked up together."""

    names: tuple[str, ...]
    digests: tuple[Digest, ...]
    paths: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Inherit:
    """Record the content of `source` as the part `name`, and have its holders acknowledge that. No bytes are needed."""

    request: int
    name: str
    source: Record
    meta: tuple[tuple[str, str | int], ...]


@dataclass(frozen=True, slots=True)
class Adopt:
    """Replicate an artifact from an offline data directory or a backup, if the fleet lacks it.

    The record keeps its timestamp and origin. Its data is safe in `source` and matches its digest.
    """

    request: int
    record: Record
    source: Source


@dataclass(frozen=True, slots=True)
class AdoptRecords:
    """Commit retirements, and parts and indexes whose content the fleet or this node's bucket already has."""

    request: int
    records: tuple[Record, ...]


@dataclass(frozen=True, slots=True)
class Remove:
    """Delete an artifact: with `before_ms`, only if its newest version is older; with `version`, only that one."""

    request: int
    name: str
    before_ms: int = 0
    version: Digest = b""
    superseded: bool = False  # this node's stream of the same name has replaced its whole versions


@dataclass(frozen=True, slots=True)
class Declare:
    """Create a control record: a record without data under the reserved kind `spore`, such as a revocation."""

    request: int
    name: str
    meta: tuple[tuple[str, str | int], ...] = ()
    hlc: int = 0  # its timestamp, if the caller decides its rank; by default it outranks every known version


# --- from requests that read or wait ---


@dataclass(frozen=True, slots=True)
class Await:
    """A user waits until the newest version of `name` has `copies` receipts over `domains` domains (0: default)."""

    request: int
    name: str
    copies: int
    domains: int
    deadline_ms: int


@dataclass(frozen=True, slots=True)
class CheckHolders:
    """Have the holders confirm the copies that an `Await` of these records has counted (see shutdown/holder_check.py).

    With `fresh`, all receipts have arrived during the request, so their holders only have to be alive.
    """

    request: int
    records: tuple[Record, ...]
    copies: int
    domains: int
    deadline_ms: int
    fresh: bool = False


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """A user was told that `name` has its copies. With "", that covers every name of this node."""

    name: str


@dataclass(frozen=True, slots=True)
class Want:
    """Download an artifact for a user without keeping a replica. `direct` forbids relays: we are one ourselves."""

    request: int
    record: Record
    direct: bool = False


@dataclass(frozen=True, slots=True)
class Follow:
    """Publish the newest version of a name at its path in this root, and each newer version from now on.

    Any user's file at that path has been ingested already. The version's data is held here or is in staging.
    """

    request: int
    name: str


@dataclass(frozen=True, slots=True)
class Sync:
    """Start the pending uploads and downloads of these records now or, with `to`, copy each to that node.

    `NodeCore.sync_requests` has the progress. A `Cancel` ends the request.
    """

    request: int
    records: tuple[Record, ...]
    to: NodeId


@dataclass(frozen=True, slots=True)
class Refresh:
    """A user is about to read. The answer comes once the rows in the fleet's batches are committed here."""

    request: int
    local: bool = False  # the read concerns this node's own names, so its own batch is enough


@dataclass(frozen=True, slots=True)
class CatchUp:
    """Compare the manifest with every connected peer now; `AntiEntropy.level_with` reports the result."""

    dial: tuple[NodeId, ...] = ()  # the nodes to connect to, so that a later comparison includes them
    since_ms: int | None = None  # a guest skips the members that have answered since then, as a listing is expensive
    run: str = ""  # a guest then lists only this run and the records that describe the cluster


@dataclass(frozen=True, slots=True)
class Cancel:
    """The client that made this request has gone away."""

    request: int


# --- from the shutdown, preemption notices and safety checks ---


@dataclass(frozen=True, slots=True)
class Flush:
    """Replicate all under-replicated artifacts now. With `leave`, also refuse new data and exit by `deadline_ms`."""

    request: int
    deadline_ms: int
    leave: bool


@dataclass(frozen=True, slots=True)
class Notice:
    """A preemption notice: evacuate by `deadline_ms` and accept no more replicas, but keep accepting local puts.

    A `deadline_ms` of 0 cancels an earlier notice. `why` is logged unless it is empty.
    """

    deadline_ms: int
    why: str


@dataclass(frozen=True, slots=True)
class Drain:
    """Replicate everything on this node until other stores have `copies` of it (0: the policy's number).

    Answered when that is done, or with the obstacle at `deadline_ms`. `undo` ends the drain.
    """

    request: int
    copies: int
    deadline_ms: int
    undo: bool = False


@dataclass(frozen=True, slots=True)
class Audit:
    """Prove that everything this node stores is confirmed elsewhere (see shutdown/audit.py).

    The `Answer` carries the report, and a `Cancel` ends the audit.

    - `ending`: patterns of nodes that will be destroyed together with this one.
    - `drain`: only the agent stops, so nodes that share its root count.
    - `copies`: for a short stop, this many copies on any nodes are enough.
    - `represented`: digests that represent users' files here although our store may not hold them, such as the last
      snapshot of a database.
    - `brief`: the audit is automatic, so it does not suspend evictions for minutes.
    - `only_represented`: the rest of the store is not audited, as when one run ends.
    """

    request: int
    deadline_ms: int
    ending: tuple[str, ...] = ()
    drain: bool = False
    copies: int = 0
    represented: tuple[Digest, ...] = ()
    brief: bool = False
    only_represented: bool = False


# --- from the WAL and the manifest ---


@dataclass(frozen=True, slots=True)
class Durable:
    """All WAL and manifest writes up to number `upto` are on disk. `refused`: the manifest rejected some rows."""

    upto: int
    refused: bool = False


@dataclass(frozen=True, slots=True)
class DurableFailed:
    """The WAL and manifest writes numbered `first` to `upto` have failed."""

    first: int
    upto: int
    error: str


@dataclass(frozen=True, slots=True)
class RowsTaken:
    """The result of the oldest bulk insert: `new` rows are committed; `known` ones conflict and were skipped.

    With an `error` it answers every outstanding bulk insert (`TakeRows`), and none was committed.
    """

    new: TableRows
    known: TableRows
    error: str = ""


@dataclass(frozen=True, slots=True)
class Scanned:
    """One page of a manifest scan: records with the nodes that store them. `last` marks the final page."""

    op: int
    page: tuple[tuple[Record, tuple[Holding, ...]], ...]
    last: bool
    omitted: int = 0  # records that are like one in the page; see `Scan`


# --- from sessions with peers ---


@dataclass(frozen=True, slots=True)
class SessionUp:
    """A session with an authenticated peer is open. Its `Hello` has been read and its node name matches."""

    peer: NodeId
    hello: Hello


@dataclass(frozen=True, slots=True)
class GuestUp:
    """Like `SessionUp`, for a peer whose certificate has a scope."""

    peer: NodeId
    hello: Hello
    scope: GuestScope
    wall_ms: int = 0  # the wall clock, which is ahead of the core's after a suspend or a step forward


@dataclass(frozen=True, slots=True)
class SessionDown:
    peer: NodeId
    why: str


@dataclass(frozen=True, slots=True)
class Challenged:
    """Another instance of a connected peer has sent a hello. Answered by `Admit`."""

    peer: NodeId
    incarnation: int
    instance: int


@dataclass(frozen=True, slots=True)
class DialFailed:
    peer: NodeId
    why: str


@dataclass(frozen=True, slots=True)
class Received:
    peer: NodeId
    message: Message


# --- from uploads and downloads ---


@dataclass(frozen=True, slots=True)
class Uploaded:
    """An upload has ended; only a receipt proves what was stored. `unreachable`: connecting to the receiver failed."""

    transfer: int
    error: str
    unreachable: bool = False


@dataclass(frozen=True, slots=True)
class SendsMeasured:
    """The bytes that each upload has yet to send, and those that each download got since the last measurement."""

    left_bytes: tuple[tuple[int, int], ...]  # by transfer
    served_bytes: tuple[tuple[tuple[NodeId, Digest], int], ...] = ()


@dataclass(frozen=True, slots=True)
class Arrived:
    """A transfer has ended: `complete` is verified in staging, and `failed` lists the rest with reasons.

    `peer` is the sender of an upload, or our own node for a fetch.
    """

    peer: NodeId
    transfer: int
    complete: tuple[Record, ...]
    failed: tuple[tuple[Record, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Pulled:
    """Answers `Pull`: the range is verified in staging, unless there is an `error`.

    `missing` lists the artifact's missing ranges if its chunk list has just arrived. `lied` means that the source sent
    wrong bytes, and `unreached` that no connection could be made. `round_trip_ms` is the shortest round trip to the
    source, or 0 if it is unknown.
    """

    number: int
    error: str = ""
    missing: tuple[ChunkRange, ...] | None = None
    lied: bool = False
    unreached: bool = False
    round_trip_ms: int = 0


# --- from work on the disk that the core has requested ---


@dataclass(frozen=True, slots=True)
class Reserved:
    """The result of reserving disk space: each item's missing chunk ranges (empty: all), or why it does not fit."""

    peer: NodeId
    transfer: int
    missing: tuple[tuple[ChunkRange, ...], ...]
    refused: tuple[str, ...]  # one per item; "" means accepted


@dataclass(frozen=True, slots=True)
class Published:
    """The result of moving files to their final paths. `moved` lists older versions that were moved aside."""

    op: int
    done: tuple[tuple[Record, Place], ...]
    failed: tuple[tuple[Record, str], ...] = ()
    moved: tuple[tuple[str, Place], ...] = ()  # (old path, new place)


@dataclass(frozen=True, slots=True)
class HeldChecked:
    """The result of checking our copies: `held` lists the digests whose files are unchanged."""

    peer: NodeId
    asked: tuple[Digest, ...]
    held: tuple[Digest, ...]
    audit: int = 0


@dataclass(frozen=True, slots=True)
class FilesChecked:
    """The answer to `CheckFiles`. It follows the `Withdrawn` of each missing or replaced file."""

    versions: tuple[RecordKey, ...]


@dataclass(frozen=True, slots=True)
class RowsContained:
    """Answers `CompareRows`: the later database has every row of the versions and indexes with these digests."""

    name: str
    digests: tuple[Digest, ...]


@dataclass(frozen=True, slots=True)
class MarkSeen:
    """Whether a peer's marker file was `found` in our store, which proves that both nodes share the store."""

    peer: NodeId
    nonce: bytes
    found: bool


@dataclass(frozen=True, slots=True)
class Indexed:
    """The result of locating a file that another node wrote to our shared root: None if invisible or changed."""

    record: Record
    place: Place | None
    path: str = ""


@dataclass(frozen=True, slots=True)
class PrivateListed:
    """The unverified private files of other nodes in our root. Unless `complete`, the listing failed or was cut off."""

    places: tuple[Place, ...]
    complete: bool = True


# --- from the watcher and the checks of the root ---


@dataclass(frozen=True, slots=True)
class RootKnown:
    """The startup scan has matched every file in the root to the manifest or ingested it. Posted once per run.

    Until then, a file may contain a version that the previous run wrote but did not commit, and the manifest may list
    an original that a user has deleted.
    """


@dataclass(frozen=True, slots=True)
class ReplicaFoldersKnown:
    """These directories may have replicas, because this or an earlier hosts file named them with `replicas`."""

    folders: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """One of our files is missing, modified or damaged, so it no longer counts as a copy.

    - `damaged`: the disk corrupted it, so it is fetched again, even if a user wrote it.
    - `aside`: where the data is now: a node on our shared root moved it, or a new file at the path has the same data.
    - `is_live`: it is a live database, whose newer state is replicated instead.
    - `vacated`: a user has emptied its path, or has begun to delete the directory there.
    """

    place: Place
    why: str
    damaged: bool = False
    aside: Place | None = None
    is_live: bool = False
    vacated: bool = False


@dataclass(frozen=True, slots=True)
class Vacated:
    """The watcher saw a user delete or move a file or directory artifact at `at_ms`, and its path is still empty.

    It follows the `Withdrawn` of that file and, after a move within the root, the `Put` of its new name.
    """

    path: str
    at_ms: int
    moved: bool = False
    parents: int = 0  # how many of the directories above it are gone too
    destination: str = ""  # the new path, if the watcher saw that it is in the root


@dataclass(frozen=True, slots=True)
class Renamed:
    """The watcher saw the file of `name` move to the path of `final`. With "", a file has the old path again."""

    name: str
    final: str


@dataclass(frozen=True, slots=True)
class ReplicaDeleted:
    """A user deleted the file that this node had assembled from the version or snapshot with the timestamp `hlc`."""

    name: str
    hlc: int


@dataclass(frozen=True, slots=True)
class ReviewPaths:
    """The delivery check found that a file of each of these names is missing from its path, or should have left it."""

    names: tuple[str, ...]


# --- from measurements of disk space ---


@dataclass(frozen=True, slots=True)
class DiskChanged:
    """The state of the disk, posted periodically and whenever a flag changes.

    - `accepting`: the limits allow replicas. `local`: there is space for our own artifacts.
    - `excess_bytes`: how much must be freed to end an emergency, else 0.
    - `trouble`: the store is missing, hangs or returns errors.
    - `sole_links`: in an emergency, the paths of our hard links to files that have no other link.
    """

    accepting: bool
    local: bool
    capacity_bytes: int
    used_bytes: int
    excess_bytes: int = 0
    trouble: bool = False
    sole_links: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class VolumeMeasured:
    """The space of a file system with some of `HeldSaves.files`, posted several times a second.

    - `volume`: any number that identifies the file system.
    - `free_bytes`: the available space; on the root's file system, without `min_free_bytes`.
    - `save_bytes`: the space that the next checkpoints of its watched directories will take, or 0.
    - `files`: those that take space of their own: copies, and hard links that are the last name of their file.
    - `has_watch`: a watched directory is on it. Copies on another file system take no space from a trainer.
    - `charged_bytes`: the size of the other hard links, if the volume's quota may count each name of a file.
    - `backing_up`: the content of the snapshots that are being uploaded to a backup.
    - `is_space_known`: the file system hides no quota.
    """

    volume: int
    free_bytes: int
    save_bytes: int
    files: tuple[Place, ...]
    has_watch: bool = False
    backing_up: frozenset[Digest] = frozenset()
    charged_bytes: int = 0
    is_space_known: bool = False


# --- from backups ---


@dataclass(frozen=True, slots=True)
class BackupVerified:
    """This node has verified that a bucket stores these versions. `bucket` is any string that identifies the bucket."""

    bucket: str
    keys: tuple[RecordKey, ...]


@dataclass(frozen=True, slots=True)
class BackupLost:
    """A version that was verified in a bucket no longer counts as stored there. Without a `key`, no version does."""

    bucket: str
    key: RecordKey | None = None


Event = (
    # the agent's start, configuration and timers
    Boot
    | FleetChanged
    | ScopeChanged
    | Timer
    # writers: the ingestor, the streams and users' commands
    | Put
    | PutsAhead
    | Inherit
    | Adopt
    | AdoptRecords
    | Remove
    | Declare
    # requests that read or wait
    | Await
    | CheckHolders
    | Acknowledged
    | Want
    | Follow
    | Sync
    | Refresh
    | CatchUp
    | Cancel
    # the shutdown, preemption notices and safety checks
    | Flush
    | Notice
    | Drain
    | Audit
    # the WAL and the manifest
    | Durable
    | DurableFailed
    | RowsTaken
    | Scanned
    # sessions with peers
    | SessionUp
    | GuestUp
    | SessionDown
    | Challenged
    | DialFailed
    | Received
    # uploads and downloads
    | Uploaded
    | SendsMeasured
    | Arrived
    | Pulled
    # work on the disk that the core has requested
    | Reserved
    | Published
    | HeldChecked
    | FilesChecked
    | RowsContained
    | MarkSeen
    | Indexed
    | PrivateListed
    # the watcher and the checks of the root
    | RootKnown
    | ReplicaFoldersKnown
    | Withdrawn
    | Vacated
    | Renamed
    | ReplicaDeleted
    | ReviewPaths
    # measurements of disk space
    | DiskChanged
    | VolumeMeasured
    # backups
    | BackupVerified
    | BackupLost
)
