"""The responses of the local socket. Their fields are stable: docs/reference/json.md is generated from them.

`node.base.ipc.json_types` has the parts that other packages build. The connection adds `why_code` beside every `why`.
"""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NotRequired, TypedDict

from protocol.composites import count_artifacts
from protocol.errors import Code, Reason
from protocol.values import Record, size_of_all

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import DamagedFile, HolderRow, PlannedHolder, TransportChoice
    from node.base.ipc.json_types.nodes import (
        BackupStatus,
        BreakerStatus,
        ClusterTotals,
        ConfigStatus,
        DeliveryStatus,
        Disk,
        MemberCounts,
        Notices,
        OutdatedFiles,
        PlayerRow,
        ProblemRow,
        RelayStatus,
        RepairStatus,
        RunAttention,
        ScrubStatus,
        SshTunnel,
        StoreStatus,
        Survival,
        Totals,
        Transfer,
        WalStatus,
    )


class Version(TypedDict):
    name: str
    digest: str
    size: int


def version_of(record: Record) -> Version:
    return {"name": record.name, "digest": record.digest.hex(), "size": record.size}


def totals(records: Collection[Record]) -> Totals:
    return {"artifacts": count_artifacts(records), "bytes": size_of_all(records)}


class NameReason(TypedDict):
    name: str
    why: Reason


class NodeReason(TypedDict):
    node: str
    why: Reason


def node_reasons(reasons: Mapping[str, Reason]) -> list[NodeReason]:
    """Return a row for each node, in the order of their names."""
    return [{"node": node, "why": why} for node, why in sorted(reasons.items())]


class Obstacle(NameReason):
    size: int
    bucket: NotRequired[str]
    general: NotRequired[bool]  # the reason concerns a whole node
    command: NotRequired[str]  # a shell command that protects it


# --- storing and reading ---


class Put(Version):
    kind: str
    copies: int  # including the origin's
    warning: NotRequired[str]  # as in `wait`: a repeated put relies on copies that it could not confirm
    why_archive: NotRequired[str]  # only from `spore put`: why a directory of many files is not a snapshot


class Archive(TypedDict):
    why_archive: str  # why the directory cannot be a snapshot


class Taken(Version):
    kind: str
    copies: int  # including the origin's
    held: int  # 1 if this node is among the `copies`
    needed: int  # the required receipts
    database: bool  # the file is a live database


class Take(TypedDict):
    kind: str
    name: str
    kinds: list[str]
    taken: Taken | None  # null if the client must `put` the bytes


class Get(Version):
    blake3: str
    mode: int
    folder: bool
    warning: NotRequired[str]  # why this is not the newest state
    resumed: NotRequired[bool]  # the ranges in `skip` are left out
    verified: NotRequired[bool]  # the agent checks each chunk that it sends against the digest
    # With `by_parts`: fetch this snapshot with `part`. The content is then a JSON list of a live file's segments, each
    # as its digest and size.
    snapshot: NotRequired[str]


class Here(Version):
    path: str
    set_aside: str  # the name under which your own file is kept


# --- listings ---


class SaveFacts(TypedDict, total=False):
    hosts: int  # only a multi-host checkpoint has this field and the next two
    missing_ranks: list[int]
    incomplete: str  # what it lacks, or ""


class VersionRow(Version, SaveFacts):
    origin: str
    modified_at: float
    copies: int  # including the origin's


class KeptRow(VersionRow):
    protected_until: NotRequired[float]  # in Unix seconds, for the version before a loss of half of the data
    links: NotRequired[list[str]]  # the symlinks to the file that have this version


class ListRow(VersionRow):
    kind: str
    state: str  # `incomplete` for a multi-host checkpoint without a whole save
    set_apart_from: str  # for a conflict copy, the original name
    folder: bool
    stream: NotRequired[bool]  # true if it is stored in parts


class Resolved(TypedDict):
    name: str  # empty if unknown
    match: str  # `name`, `path`, `suffix` or `none`
    stream: bool
    names: list[str]  # similar or ambiguous ones
    message: str  # a sentence that lists them


class ConflictCopy(TypedDict):
    name: str
    size: int
    origin: str


class Where(Version, SaveFacts):
    """For a live database, this is the newest snapshot."""

    blake3: str  # empty for a stream
    version: int
    versions: int
    origin: str
    copies: int  # including the origin's
    durable: bool
    logged: bool  # it is still in this node's WAL
    holders: list[HolderRow]
    pinned: list[str]  # the nodes with a pin
    transfers: list[TransportChoice]
    set_apart: list[ConflictCopy]
    stream: NotRequired[bool]
    partial: NotRequired[list[str]]  # for a stream, the nodes that have only some parts


class DatabaseRow(Version):
    origin: str
    modified_at: float
    newest: bool  # false if an older version was searched
    rows: int | None  # null if unknown
    holders: list[str]  # live nodes first
    why: Reason  # why the newest version was not counted
    skipped: NotRequired[bool]  # only when counting


class Find(TypedDict):
    key: str
    found: list[DatabaseRow]  # the newest 1,000 databases
    found_count: int
    searched: int
    unsearched: list[NameReason]  # at most 1,000
    unsearched_count: int
    skipped_count: int  # files without the table or column
    not_asked: list[NodeReason]
    complete: bool  # all databases were searched


# --- deleting and restoring ---


class Arrival(TypedDict):
    name: str
    path: str  # absolute, below this node's root
    version: str  # an opaque value for `after`


class Removed(TypedDict):
    name: str
    state: str
    set_apart: list[ConflictCopy]  # conflict copies, which remain
    digest: NotRequired[str]  # only if one version was deleted
    newest: NotRequired[str]  # the digest of the version that is then the newest
    links: NotRequired[list[str]]  # the symlinks to the file, which now have that version too
    same_content: NotRequired[list[str]]  # other names whose newest version still has the deleted content


class RemovedMany(TypedDict):
    removed: int
    refused: list[NameReason]
    kept: NotRequired[list[str]]  # the newest checkpoints, which expiry keeps


class Purged(RemovedMany):
    purged: list[str]
    remaining: list[NameReason]  # the nodes and backups that may still have copies


class RemovedRun(TypedDict):
    name: str
    snapshots: dict[str, str]  # the checkpoint of each deleted snapshot, by id
    kept: dict[str, str]  # why each other older one stays, by id
    remaining: list[NameReason]  # what could not be deleted or purged


class MatchRow(Version):
    folder: bool
    match: str  # `name`, `glob` or `prefix`; `newest` for a checkpoint that expiry keeps
    stream: NotRequired[bool]


class TrashRow(Version):
    origin: str
    folder: bool
    modified_at: float
    reason: str  # `deleted`, `expired` or `superseded`
    trashed_at: float
    expires_at: float
    nodes: list[str]


class UndeleteRow(Version):
    restored_as: str
    older: bool  # the deleted version is gone, and this is an earlier one
    error: str


class TrashResult(TypedDict):
    result: bool
    not_asked: list[NodeReason]


# --- durability ---


class RiskRow(Version):
    copies: int  # on stores other than the origin's
    needed: int
    why: Reason
    # Only for this node's own artifacts: `copy` (in the WAL or a private copy), `link` (by a hard link) or `file` (only
    # as the user's file).
    kept: NotRequired[str]
    origin: NotRequired[str]  # only for the cluster, as is `lost`
    lost: NotRequired[bool]
    orphaned: NotRequired[bool]  # it is a part of an unfinished stream
    lag_seconds: NotRequired[float]  # only for this node's live databases and logs
    outside: NotRequired[list[str]]  # on a node with buckets, those that have a verified copy


class Progress(TypedDict):
    name: str
    artifacts: int
    copies: int  # on other nodes
    needed: int
    why: Reason
    bytes_done: int  # receipts and bytes in flight
    bytes_total: int  # the size times the number of remote copies; finished artifacts leave the backlog's totals
    transfers: list[Transfer]


class Wait(TypedDict):
    name: str
    digest: str
    copies: int  # on other nodes
    durable: bool
    warning: NotRequired[str]  # the snapshot's writer may not know of these copies, or a holder could not be asked


class OnPlayers(TypedDict):
    name: str
    digest: str
    players: list[str]  # the live players that have this version


class BackedUp(TypedDict):
    name: str
    digest: str
    outside: list[str]  # the URLs of its objects


class Backups(TypedDict):
    buckets: list[str]
    artifacts: int
    missing: list[Obstacle]  # at most 10,000
    missing_count: int
    unconfirmed: int  # verified earlier, but the bucket does not answer now
    replaced: list[str]  # names whose key has a later version from another run


class Flush(TypedDict):
    durable: bool
    at_risk: Totals
    why: Reason


class Drain(TypedDict):
    safe: bool
    draining: bool
    at_risk: Totals
    why: Reason


class UnprotectedGroup(TypedDict):
    folder: str
    whole: bool  # it includes subdirectories
    files: int
    bytes: int
    reason: str  # `no kind`, `open`, `unreadable`, `link`, `waiting`, `refused` or `incomplete`
    why: Reason
    since: float | None
    example: str  # one path
    add: str  # the line for the hosts file, if any
    watch: NotRequired[str]  # a shell command that protects the files; it first moves a directory out of the root
    remedy: NotRequired[str]  # for a symlink that hides files of a kind: the shell command that replaces it
    ignore: list[str]  # the patterns with which `safe` accepts their loss


class Unprotected(TypedDict):
    files: int
    bytes: int
    complete: bool  # false if the scan is unfinished or exceeded its limit
    groups: NotRequired[list[UnprotectedGroup]]  # at most 1,000; missing in `status`


class Safe(TypedDict):
    safe: bool
    lost: list[Obstacle]
    unprotected: list[UnprotectedGroup]
    complete: bool  # all directories were scanned
    seconds: float
    why: Reason  # the first reason for a no
    directories: list[str]  # those that were checked
    verified: list[str]  # those that this node has compared with snapshots
    confirmed: int  # the number of distinct contents with confirmed copies
    ephemeral_only: int  # the number of those without a persistent copy
    two_nodes: bool  # one remote copy is enough in this cluster
    group: list[str]  # the other nodes that were checked; their reasons have the code `unspecified`
    buckets: NotRequired[bool]  # true on a node with buckets: verified objects count as copies
    outside: NotRequired[Backups]  # only if backups were required
    unchecked: NotRequired[list[str]]  # from the command: what a test cluster's node has left out


# --- placement and transfers ---


class Plan(TypedDict):
    name: str
    kind: str
    strategy: str
    copies: int  # the required number of remote copies
    domains: int
    enough: bool
    holders: list[PlannedHolder]
    others: list[NodeReason]
    pinned: NotRequired[list[str]]  # nodes; missing with `--hosts`


class AgeRow(TypedDict):
    prefix: str
    kind: str
    name: str
    version_at: float
    age_seconds: float
    copies: int  # including the origin's
    needed: int
    stale: list[str]  # the nodes that should hold it and do not


class Receiver(NodeReason):
    state: str  # `delivered`, `fetching`, `waiting` or `skipped`
    bytes_done: int
    seconds: float | None


class Delivery(Version):
    receivers: int
    delivered: int
    done: bool
    seconds: float
    bound_seconds: float  # the larger of size / source's uplink and copies * size / all uplinks; 0 if unlimited
    limited_by: str
    last: str  # the slowest node
    nodes: list[Receiver]


class Step(TypedDict):
    """A progress row of `sync` or `verify`."""

    done: int
    total: int
    bytes: int
    bytes_total: int
    why: NotRequired[Reason]


class SyncResult(TypedDict):
    result: NotRequired[bool]  # only on the socket, where it marks the last row
    moved: int
    moved_bytes: int
    there: int  # already in place
    there_bytes: int
    left: list[Obstacle]
    left_count: int


class StoredName(TypedDict):
    name: str
    time: float  # of its current version
    whole: bool  # that version can be restored completely


class VerifyResult(TypedDict):
    result: NotRequired[bool]  # only on the socket, where it marks the last row
    checked: int
    bytes: int
    damaged: list[DamagedFile]
    stored: NotRequired[list[StoredName]]  # only with `--store`


# --- nodes ---


class Peer(TypedDict):
    node: str
    address: str
    state: str  # `alive`, `suspect`, `left`, `down` or `removed`, as seen from this node
    role: str
    provider: str
    domain: str
    rtt_ms: float | None
    ephemeral: bool
    accepting: bool
    at_risk_artifacts: int
    at_risk_bytes: int
    used_bytes: int
    capacity_bytes: int
    # False for a removed node, and for an ephemeral node that left or last reported nothing at risk. Such a node does
    # not count as `down` in the status.
    expected: bool
    unreachable: str  # the last address that this node failed to dial, and the error; empty if none
    authorities: str  # prefixes of the CA pins that it had at its last renewal
    policy: str  # `same` or `differs`: whether its hosts file matches this node's
    release: str  # empty if it has never had a session with this node
    player: PlayerRow | None  # null unless it is a player


class Status(TypedDict):
    artifacts: int
    bytes: int
    node: str
    cluster: str
    role: str
    provider: str
    domain: str
    ephemeral: bool
    ephemeral_by: str  # the setting or signal that says so
    notices: Notices
    survival: Survival
    excluded: bool
    release: str  # `<version>-<hash>` on a host that was installed from a bundle
    uptime_seconds: float
    kinds: dict[str, Totals]
    at_risk: Totals  # not durable yet
    needed_copies: int  # on other nodes, for this node's data to be durable
    only_copy: str  # a note if the cluster has no other holder and no bucket; otherwise empty
    disk: Disk
    repair: RepairStatus
    external: list[BackupStatus]  # one for each backup target
    store: StoreStatus
    databases: dict[str, Reason]  # for each database whose latest changes cannot be copied, the reason
    database_codes: dict[str, Code]
    lag_seconds: dict[str, float]  # for each live database or log, the age of its oldest change that is not durable
    lag_advice: dict[str, str]  # for each database that lags by more than five seconds, the cause and the remedy
    delivery: DeliveryStatus
    is_issuer: bool
    role_notice: str  # a message if the kinds leave out this node's role; otherwise empty
    unprotected: Unprotected
    unreadable: dict[str, Reason]  # for at most 100 paths that the agent cannot read, the cause and the remedy
    members: MemberCounts
    catching_up: bool  # the node still lacks much of the cluster's metadata
    well: bool  # no entry of `problems` is an error
    problems: list[ProblemRow]  # of the whole cluster
    healthy: bool  # false after a failed disk write; the node then accepts nothing
    not_running: list[str]  # background tasks that have stopped unexpectedly
    not_applied: list[str]  # a message for each changed setting that is not in effect
    draining: bool
    drain_why: str  # what `spore drain` waits for; empty if the node can be stopped
    wal: WalStatus
    transfers: list[Transfer]
    sent_bytes: int  # payload since the agent started, after compression
    breakers: list[BreakerStatus]
    relays: list[RelayStatus]
    transports: dict[str, str]  # for each transport, why it cannot be used here; empty if it can
    scrub: ScrubStatus
    port: int
    issuers: str  # a warning if fewer than two nodes can issue certificates; otherwise empty
    ssh_tunnels: list[SshTunnel]  # those of `spore invite --ssh`
    shut_out: str  # why the other nodes reject this one, and how to rejoin; empty if they do not
    connecting: str  # why an ephemeral node cannot exchange data with its cluster yet; empty if it can
    runs: list[RunAttention]
    config: ConfigStatus
    set_apart: NotRequired[Totals]  # conflict copies
    behind: NotRequired[OutdatedFiles]
    watcher: NotRequired[dict[str, int | bool]]  # counters of the file watcher
    cluster_members: NotRequired[list[Peer]]  # only for the whole cluster, as is `cluster_totals`
    cluster_totals: NotRequired[ClusterTotals]
