"""The responses about watched directories, their snapshots, multi-host checkpoints and runs."""

from typing import NotRequired, TypedDict

from protocol.errors import Reason


class Empty(TypedDict):
    """An object without fields."""


class NotedPlace(TypedDict):
    warning: NotRequired[str]  # if `safe` may miss the directory once the data directory is lost


class PathReason(TypedDict):
    path: str
    why: Reason


class SnapshotFields(TypedDict):
    snapshot: str  # its id
    time: float | None
    node: str
    path: str
    line: str  # differs between unrelated directories
    command: str  # a hash of a run's command line, and its program
    files: int
    bytes: int
    checkpoint: str
    step: int | None
    save: int  # increases with each new checkpoint
    partial: bool
    keep_last: int
    copies: int  # on other nodes
    durable: bool


class Retention(TypedDict):
    # The rule that keeps it: `current`, `held`, `protected`, `last_saves`, `last_changes`, `hourly`, `hour_older`,
    # `day_older`, `last_complete`, `before_deletion`, `replicating`, `other_writer`, `surplus` or `retired`.
    rule: str
    kept: str  # the reason as text
    kept_until: float | None  # null unless time ends it
    hold: str  # a label


class SnapshotRow(SnapshotFields, Retention):
    available: bool
    was_stored: NotRequired[bool]  # its upload was finished, so parts that it lacks now were lost afterwards
    watch: NotRequired[str]  # the id of the watch that wrote it
    generation: NotRequired[int]  # the run has moved on from a directory with a lower one


class ListedSnapshot(SnapshotRow):
    hosts: NotRequired[int]  # for a save of a multi-host checkpoint


class RetiredRow(ListedSnapshot):
    shares: NotRequired[list[str]]  # for a retired save: the id of each host's index, for `part`
    with_saves: NotRequired[list[str]]  # for a retired save: the ids of all retired saves of its step


class TrashGaps(TypedDict):
    no_room: dict[str, str]  # why each of these nodes keeps no retired snapshots
    not_asked: dict[str, str]  # why each of these nodes and buckets did not answer


class RetiredListing(TrashGaps):
    snapshots: list[RetiredRow]


class RunReach(TrashGaps):
    """How far back a run can go."""

    oldest_kept: ListedSnapshot | None
    oldest_retired: RetiredRow | None


class LineageFields(TypedDict):
    watch: str
    generation: int
    ancestors: dict[str, int]  # for each recent epoch that it descends from, the number of the last ancestor


class WatchRow(SnapshotFields):
    """A watched directory, with its newest snapshot."""

    name: str
    snapshots: int
    watched: bool  # on this node
    pending: int  # the number of paths that the snapshot lacks
    excluded: list[str]
    why: Reason
    lineage: NotRequired[LineageFields]  # when `spore run` begins the watch
    warning: NotRequired[str]  # when a watch begins in a directory that cannot be recorded


class TakenSnapshot(SnapshotFields):
    name: str
    pending: list[PathReason]  # the paths that it lacks
    unfinished: list[str]  # those of them that it has as `NAME~incomplete`, after `ended`
    cut_off: list[str]  # those of them that `skip_cut_off` has left out
    excluded: list[str]
    why: Reason


class StartedWatch(TakenSnapshot):
    snapshots: int
    watched: bool


class SnapshotName(TypedDict):
    name: str
    snapshot: str


class NotedRestore(SnapshotName, NotedPlace):
    """The snapshot that a directory now has."""


class ReleasedHold(SnapshotName):
    label: str


class PlacedHold(ReleasedHold):
    confirmed: bool  # the holders have recorded it


class RolledBack(SnapshotName):
    checkpoint: str
    step: int | None


class PartHeader(TypedDict):
    size: int
    blake3: str
    ranges: NotRequired[bool]  # `start` and `end` are supported; sent with an index, and with `artifact`
    unordered: NotRequired[bool]  # for an index, that argument is supported; for a part, its chunks follow in any order
    private: NotRequired[bool]  # for an index: the agent serves only one run with `--to`, so it has spare connections
    agent_directories: NotRequired[list[str]]  # only a watch's index has this field and the next two
    superseded_directories: NotRequired[list[str]]
    continuing_directories: NotRequired[dict[str, int]]
    guest: NotRequired[bool]  # the agent is a guest, and cannot fetch the withheld parts of a watch's index


class ShareHost(TypedDict):
    node: str
    usable: bool  # always true
    in_one_piece: bool  # the policy for `name` needs one artifact
    free_bytes: int | None  # in the root; null without `name`
    device: int | None  # the root's device number, or null where no hidden quota is expected


class SaveRow(TypedDict):
    """One save of a multi-host checkpoint."""

    name: str
    save: str
    digest: str  # empty unless it is whole
    job: str
    hosts: int
    world: int
    nodes: list[str]
    whole: bool
    missing_ranks: list[int]
    why: Reason
    available: bool
    was_stored: bool  # its upload was finished, so parts that it lacks now were lost afterwards
    shares: list[str]  # the id of each host's index, for `part`
    durable: bool
    copies: int  # on other nodes
    size: int
    files: int
    time: float
    continued: bool  # a later attempt wrote a snapshot
    abandoned: bool
    rolled_back: bool


class RunSaveRow(SaveRow, Retention):
    """A whole save below the prefix of a run."""

    snapshot: str  # its id
    replaced: bool


class SaveFile(TypedDict):
    path: str
    host: int
    ranks: list[int]
    type: str  # `f`, `d` or `l`
    size: int
    mode: int
    mtime_ns: int
    blake3: str
    target: str


class AttemptSave(TypedDict):
    step: int | None
    time: float
    durable_time: float | None


class AttemptRow(TypedDict):
    number: int
    node: str
    command: str  # empty for other users
    state: str
    exit_code: int | None
    started: float
    ended: float | None
    first_step: int | None
    last_step: int | None
    lost_seconds: float
    edited: str  # the source files that had changed when spore resumed it, or empty
    started_over: bool
    saves: list[AttemptSave]  # a sample


class RunHealthFields(TypedDict):
    saved_time: float | None
    save_bytes: int
    save_interval_seconds: float | None
    durable_step: int | None
    durable_checkpoint: str
    durable_time: float | None
    protection: str  # `protected`, `pending` or `at_risk`
    behind_since: float | None
    why: str
    stopped_saving: bool
    went_backwards: str  # a message, or empty
    unseeded: str  # a message if it runs and a later attempt will start over for lack of a seed, or empty
    recent: bool  # it ran within a day
    attention: str  # as in `status`, or empty


class RunSummary(TypedDict):
    name: str
    state: str  # `running`, `finished`, `preempted`, `failed`, `stopped`, `unsafe` or `interrupted`
    node: str
    exit_code: int | None
    step: int | None  # this and the next five fields describe the newest snapshot
    checkpoint: str  # empty if only its writer has it
    time: float
    bytes: int
    copies: int  # on other nodes
    durable: bool


class RunRow(RunSummary, RunHealthFields):
    pass


class RunDetails(RunRow):
    attempts: list[AttemptRow]


class ShownRun(RunDetails):
    history: RunReach


class RunExpect(TypedDict):
    files: list[str]  # empty, because the caller finds the observed files itself


class RunRead(TypedDict):
    # `read`, `unread`, `unobserved`, `started_over`, `restarted`, or `doubtful` if automatic resume has caused no read
    state: str
    checkpoint: str | None  # the one that the command has loaded
    started_over_with: str | None  # the first save that it made without having resumed, once that save counts
    rewritten: str | None  # the save whose write has undone the run's progress
    deleted: str | None  # likewise for a deletion
    continued_series: list[str]  # its saves in these get a greater depth; `/` stands for all


class RunCheckpoint(TypedDict):
    path: str
    saved_ns: int
    depth: int  # greater than that of the checkpoint that its writer had loaded


class ShortageRow(TypedDict):
    resource: str
    message: str
    remedy: str


class Fit(TypedDict):
    """The response to `run_fit`. A figure is null if it is unlimited or unknown."""

    limit_bytes_per_second: int | None
    link_bytes_per_second: int | None
    space_bytes: int | None
    quota_bytes: int | None
    shortages: list[ShortageRow]
