"""The parts of a node's status, and the responses about tokens, certificates, configurations and alerts."""

from typing import NotRequired, TypedDict

from protocol.errors import Reason


class Totals(TypedDict):
    artifacts: int
    bytes: int


class Notice(TypedDict):
    source: str
    at: float | None  # when the machine will stop
    why: Reason


class Notices(TypedDict):
    watched: list[str]  # the sources of preemption notices
    coming: list[Notice]
    blind: dict[str, Reason]  # for each unreadable source, the reason
    shutdown_warning: NotRequired[str]  # if a shutdown would cut the final flush short: the cause and the remedy


class Survival(TypedDict):
    """The data that would be lost if the node died now, and how much of it a preemption notice could save."""

    lost_artifacts: int
    lost_bytes: int
    lost_kinds: list[str]
    notice_seconds: float
    uplink_bytes_per_second: int | None  # null: no known limit
    savable_artifacts: int
    savable_bytes: int


class Disk(TypedDict):
    used_percent: float  # of the bytes or of the inodes, whichever is higher
    by_inodes: bool  # `used_percent` is that of the inodes
    cap_percent: float
    only_copy_cap_percent: float  # for data that has no other copy
    accepting: bool
    capacity_bytes: int
    held_bytes: int  # replicas
    own_bytes: NotRequired[int]
    plain_bytes: NotRequired[int]  # plain files of replicated databases and logs
    trash_bytes: NotRequired[int]
    other_bytes: NotRequired[int]  # files of other programs
    advice: NotRequired[str]  # if space is short: what takes it, and the command that frees it
    max_bytes: int | None
    excess_bytes: int  # to be evicted
    trouble: str  # why the store accepts nothing
    saves_given_up: int  # for a trainer's next save, since the agent started


class StoreStatus(TypedDict):
    uuid: str
    root: NotRequired[str]
    shared: bool
    mates: list[str]  # the nodes that share this root
    locks: NotRequired[str]  # the hosts that a file lock on the root excludes: `all_hosts`, `one_host` or `unknown`
    contradictions: list[str]  # differences from the hosts file
    changed: NotRequired[str]  # a message while the root is another one than before, or ""
    lacks_data: NotRequired[bool]  # the earlier root had the only copy of some data


class WalStatus(TypedDict):
    bytes: int
    entries: int
    waits_seconds: float  # how long new artifacts have waited for space in the log


class MemberCounts(TypedDict):
    alive: int
    suspect: int
    down: int  # the absent nodes that have a problem: persistent ones, and rentals whose data is missed
    absent: int  # also the rentals that vanished with any data at risk


class RepairStatus(TypedDict):
    waiting: int


class ProblemRow(TypedDict):
    code: str
    severity: str  # `error` or `warning`
    node: str  # empty for the whole cluster
    subject: str  # a path, a peer, a backup, a run, or empty
    message: str
    remedy: str  # a shell command
    remedy_node: str  # where to run it; empty for any node


class PlayerModel(TypedDict):
    name: str
    version: str  # 12 digits of the digest of the version that the player holds; empty if it holds none that is kept
    newest: bool


class PlayerRow(TypedDict):
    node: str
    guest: bool
    state: str
    models: list[PlayerModel]  # the last promotion, and other recent names that it holds; the latest first
    newest_game_age_s: float | None  # null if no game has arrived
    games_per_minute: float  # new files and snapshots
    unsent_files: int
    unsent_bytes: int
    unsent_age_s: float | None  # null unless some of that data is overdue
    problems: list[ProblemRow]  # one per code, the errors first


class RunAttention(TypedDict):
    name: str
    attention: str  # a message: the run is at risk, has stopped saving, went backwards or needs a seed


class UndeliveredFile(TypedDict):
    name: str
    path: str  # below the root; a directory's ends in `/`
    state: str  # `missing`, or `behind` if the path has an older version or other content
    seconds: float  # since this agent noticed the oldest version that the path lacks
    code: str
    why: str  # the cause and the remedy


class DeliveryStatus(TypedDict):
    wanted: int  # other nodes' artifacts that a role, a pin or a broadcast puts into this root, as of the last count
    partial: bool  # that count is still running, or files have arrived since it began
    undelivered: int  # those that have been missing or behind for ten seconds, or do not fit
    without_space: int  # those that do not fit
    files: list[UndeliveredFile]  # at most 100 of the undelivered ones
    extra: list[UndeliveredFile]  # at most 100 files that should have left their paths; their `state` is `extra`


class ConfigStatus(TypedDict):
    version: int  # of the published configuration that was installed last; 0 if none
    id: str
    differing: list[str]  # live nodes with other settings
    alarms: list[str]


class Transfer(TypedDict):
    peer: str
    direction: str
    bytes_done: int
    bytes_total: int
    running_seconds: float
    still_seconds: float
    # The cause of a stall, or else where the transfer has spent most of its time: `a free thread`, `connecting`,
    # `link`, `peer`, `peer or link` (at the receiver), `disk`, `CPU` or `bandwidth limit`.
    waits_for: str
    left_seconds: float  # until its deadline


class BreakerStatus(TypedDict):
    """A circuit breaker with recent failures."""

    peer: str
    transport: str
    state: str
    failures: int
    retry_seconds: float
    why: str


RelayStatus = TypedDict("RelayStatus", {"digest": str, "for": list[str], "state": str})


class ScrubStatus(TypedDict):
    period_seconds: float
    round_seconds: float
    bytes_done: int
    bytes_total: int
    damaged: int
    last_round_ended_ms: int | None


class OutdatedFiles(TypedDict):
    """The user's own files that have a newer version below `peers/`."""

    count: int
    paths: list[str]
    names: list[str]  # of their artifacts


BackupAttempt = TypedDict(
    "BackupAttempt",
    {
        "node": str,
        "for": int,  # the scheduled time
        "state": str,  # `running`, `done` or `failed`
        "at": int,
        "files": int,
        "bytes": int,
        "left": int,
        "why": str,
    },
)


class BucketStatus(TypedDict, total=False):
    url: str  # only a bucket has this field and the next six
    waiting: Totals
    sent: Totals
    sent_bytes: int  # including running uploads
    why: str  # this node's problem with the bucket
    uploaders: int  # for a live bucket, the number of nodes that can upload
    failing: dict[str, str]  # the reason for each node that cannot


class BackupStatus(BucketStatus):
    host: str
    path: str
    schedule: str
    next_at: int | None
    runner: str | None  # the node that runs the due backup; null if it is done
    done_for: int | None  # the last scheduled time that was completed
    last: BackupAttempt | None


class ClusterTotals(TypedDict):
    alive: int
    known: int
    stores: int
    domains: int
    ephemeral: int
    excluded: int
    accepting: int
    capacity_bytes: int  # each store counts once
    used_bytes: int
    at_risk_artifacts: int
    at_risk_bytes: int
    hosts_files: int  # the number of different ones
    repair_waiting: int  # on this node


class EventRow(TypedDict):
    at: float
    level: str
    event: str
    message: str


class LimitRow(TypedDict):
    egress: str
    bytes_per_second: int | None  # null: unlimited
    by: str


class Export(TypedDict):
    path: str
    size: int
    bytes_per_second: int | None  # null: unlimited


class ChunkHashes(TypedDict):
    leaves: str  # 32 bytes per chunk, in hexadecimal


class TargetRow(TypedDict):
    """The backlog of a `send_to` target."""

    target: str
    pending: int
    pending_bytes: int
    sent_at: float | None
    why: str


class Tunnel(TypedDict):
    node: str


class DashboardUrl(TypedDict):
    url: str
    port: int
    expires_at: float


class DashboardClosed(TypedDict):
    closed: int  # the number of revoked URLs


class AlertRow(TypedDict):
    event: str
    subject: str
    run: str
    severity: str
    message: str
    sent: bool


class AlertSenderRow(TypedDict):
    node: str
    state: str  # `ready`, `failing` or `down`


class AlertList(TypedDict):
    alerts: list[AlertRow]
    senders: list[AlertSenderRow]
    why: str  # why this node cannot deliver


class AlertTest(TypedDict):
    delivered: bool
    why: str


class GuestScope(TypedDict):
    read: list[str]
    write: list[str]
    quota_bytes: int


class NewToken(TypedDict):
    token: str
    id: str
    expires_at: float
    uses: int
    ephemeral: bool
    role: str | None  # of the unlisted nodes that join with it
    issuers: list[str]  # those that the token names
    guest: GuestScope | None


class Invitation(NewToken):
    command: str


class InstallingInvitation(Invitation):
    install_command: str | None  # null without a bundle


class SshTunnel(TypedDict):
    host: str
    port: int  # this node's port on that machine's loopback interface
    state: str  # `up` or `down`
    seconds: float  # in this state
    why: str  # empty while it is up


class TokenRow(TypedDict):
    id: str
    state: str  # `valid`, `used_up`, `expired` or `revoked`
    issuer: str
    created_at: float
    expires_at: float
    uses: int
    uses_left: int
    ephemeral: bool
    role: str | None
    guest: GuestScope | None
    nodes: list[str]  # those that joined with it


class TokenQuota(TypedDict):
    id: str
    quota_bytes: int


class Revocation(TypedDict):
    node: str
    revoked_at: int
    tokens_ended: list[str] | None  # the ids of the tokens that were usable until now; null except on an issuer


class NodeRemoval(Revocation):
    removed: bool
    listed: bool  # the hosts file still has the node


class AuthorityRow(TypedDict):
    pin: str
    not_after: float


class RotationState(TypedDict):
    signing: str  # the pin of the CA that signs
    certificate: str  # the pin of the CA that signed this node's certificate
    authorities: list[AuthorityRow]
    next: bool  # a second CA is ready


class Renewal(RotationState):
    node: str
    not_after: float


class ConfigRow(TypedDict):
    version: int
    id: str
    parent: str
    issuer: str
    at: float
    note: str
    state: str  # `current`, `earlier` or `lost`


class PublishedConfig(ConfigRow):
    text: str
    parent_text: str | None


class ConfigText(TypedDict):
    text: str  # this node's hosts file
    base: str  # its hash
    read_only: str  # why this node cannot change it, or empty
    published: PublishedConfig | None


class ConfigSpread(TypedDict):
    have: list[str]
    waiting: list[str]  # live nodes without this version
    down: list[str]


class ConfigEffect(TypedDict):
    kind: str
    effect: str  # `deleted` by `expire_after`, or `stranded` under a name that their paths no longer have
    artifacts: int
    bytes: int
    message: str


class ConfigChange(ConfigRow, ConfigSpread):
    changed: bool  # an `edit` that changes nothing prints only this field
    lost: str  # a message if a concurrent change has won, or empty
    warnings: list[str]
    not_applied: list[str]
