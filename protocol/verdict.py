"""The verdict on whether a machine may be destroyed.

`decide` is the only function that says yes. The command line, the client, the dashboard, `drain`, `spore run` and the
agent's exit code all report its result. It fails closed: every field of `Evidence` defaults to "unknown", and unknown
means no.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import NamedTuple

from protocol.errors import NO_REASON, Code, Reason, code_in
from protocol.names import called, is_composite
from protocol.placement.ranking import PlacementCandidate
from protocol.values import NodeId, Record, RecordKey

EVERYTHING = "*"  # the ignore pattern that also waives an incomplete scan
STORE_UNCHECKED = Reason(
    Code.STORE_UNAVAILABLE, "its files were not checked in time; make sure that its disk responds, then ask again"
)
FILES_UNCHECKED = Reason(Code.IN_PROGRESS, "the root was not scanned completely: ask again later, or use --ignore '*'")
COPIES_UNCHECKED = Reason(Code.TIMEOUT, "the copies were not all checked in time; ask again with a longer deadline")


class Shortfall(NamedTuple):
    """A version on this node whose copies elsewhere could not be confirmed."""

    record: Record
    why: Reason
    needs_bucket: bool = False  # a bucket is the only persistent storage that could hold it


@dataclass(frozen=True, slots=True)
class CopyReport:
    """The result of asking the holders of everything that this node stores (see shutdown/audit.py)."""

    complete: bool = False  # every version on this node was examined
    confirmed: int = 0  # distinct contents with enough confirmed copies
    ephemeral_only: int = 0  # of those, the ones without a copy on a persistent node
    shortfalls: tuple[Shortfall, ...] = ()


class FileGroup(NamedTuple):
    """Files in one directory that are not replicated, all for the same reason."""

    folder: str
    example: str
    files: int
    code: Code = Code.NO_MATCHING_KIND


@dataclass(frozen=True, slots=True)
class FileReport:
    """The result of matching the files on disk to recorded versions."""

    complete: bool = False  # every directory was read
    pending: Mapping[str, Reason] = field(default_factory=dict)  # by path or name: why its latest state is not recorded
    unprotected: Sequence[FileGroup] = ()
    awaits_verifier: bool = False  # only change detection says so far that the files are stored


class MemberVerdict(NamedTuple):
    """Another node's answer to whether it may be destroyed together with this one."""

    safe: bool = False
    why: Reason = Reason(Code.TIMEOUT, "it did not answer in time")
    ephemeral_only: int = 0


@dataclass(frozen=True, slots=True)
class Evidence:
    """Everything that the verdict rests on. All of it must have been gathered after the question was asked."""

    copies: CopyReport = CopyReport()
    files: FileReport = field(default_factory=FileReport)
    store_trouble: Reason = STORE_UNCHECKED  # "" once this node's own store has answered a probe
    backed_up: Collection[RecordKey] = frozenset()  # the shortfalls that a bucket has confirmed
    backup_troubles: Mapping[RecordKey, Reason] = field(default_factory=dict)  # why a bucket has not
    required_backups: Mapping[str, Reason] = field(default_factory=dict)  # names that a required bucket lacks
    group: Mapping[NodeId, MemberVerdict] = field(default_factory=dict)  # the nodes that end together with this one
    ignore: Sequence[str] = ()  # patterns of unprotected files that may be lost


class Obstacle(NamedTuple):
    """One reason why the machine must not be destroyed. `name` is an artifact or a path. If `general` is set, the
    reason concerns a whole node, and `name` is that node, or empty for this one.
    """

    name: str
    size: int
    why: Reason
    general: bool = False


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whether the machine may be destroyed, and if not, why. `ephemeral_only` counts data on spot nodes only."""

    safe: bool
    obstacles: tuple[Obstacle, ...]
    unprotected: tuple[FileGroup, ...]
    ephemeral_only: int
    why: Reason  # the first reason for a no


def decide(evidence: Evidence) -> Verdict:
    """Decide whether the machine may be destroyed: only if every file has confirmed copies or is ignored."""
    copies, files = evidence.copies, evidence.files
    obstacles = [Obstacle("", 0, evidence.store_trouble, general=True)] if evidence.store_trouble else []
    obstacles += [Obstacle(name, 0, why) for name, why in files.pending.items()]
    lacking: dict[str | RecordKey, Obstacle] = {}  # by version, or by stream: its parts make one obstacle
    for record, why, _ in copies.shortfalls:
        if record.key not in evidence.backed_up:
            trouble = evidence.backup_troubles.get(record.key)
            both = Reason(code_in(trouble), f"{why}; {trouble}") if trouble else why
            stream = called(record.name) if is_composite(record.name) else ""
            first = lacking.get(stream, Obstacle(stream or record.name, 0, both))
            lacking[stream or record.key] = first._replace(size=first.size + record.size)
    obstacles += lacking.values()
    if not copies.complete and not evidence.store_trouble:
        obstacles.append(Obstacle("", 0, COPIES_UNCHECKED, general=True))
    if files.awaits_verifier and not obstacles:
        obstacles.append(Obstacle("", 0, STORE_UNCHECKED, general=True))
    obstacles += [Obstacle(node, 0, said.why, general=True) for node, said in evidence.group.items() if not said.safe]
    unprotected = tuple(group for group in files.unprotected if not is_ignored(group, evidence.ignore))
    reasons = [_about(each.name, each.why) for each in obstacles[:1]]
    reasons += [_about(name, why) for name, why in evidence.required_backups.items()][:1]
    for group in unprotected[:1]:
        reasons.append(Reason(group.code, f"{group.example} is not protected; `spore safe` says why"))
    if not files.complete and EVERYTHING not in evidence.ignore:
        reasons.append(FILES_UNCHECKED)
    ephemeral_only = copies.ephemeral_only + sum(said.ephemeral_only for said in evidence.group.values())
    return Verdict(not reasons, tuple(obstacles), unprotected, ephemeral_only, reasons[0] if reasons else NO_REASON)


def evidence_of_run(pending: Mapping[str, Reason], snapshot_trouble: Reason, torn: Collection[str]) -> Evidence:
    """Return the evidence about a run's directory after its command has ended.

    `pending` has the paths that the last snapshot lacks, and `snapshot_trouble` is "" if that snapshot is durable.
    `torn` has those whose program failed or was killed: if they are incomplete, no process will complete them.
    """
    excused = {path for path in torn if pending[path].code is Code.CHECKPOINT_INCOMPLETE}
    lacking = {path: why for path, why in pending.items() if path not in excused}
    if snapshot_trouble:
        lacking.setdefault("", snapshot_trouble)
    return Evidence(CopyReport(complete=True), FileReport(complete=True, pending=lacking), store_trouble=NO_REASON)


def _about(name: str, why: Reason) -> Reason:
    return Reason(code_in(why), f"{name}: {why}") if name else why


def is_ignored(group: FileGroup, patterns: Sequence[str]) -> bool:
    """Whether an ignore pattern covers all files of an unprotected group, of which only one name is known."""
    if group.files == 1:
        return ignores_file(group.example, patterns)
    return ignores_directory(group.folder, patterns)


def ignores_file(path: str, patterns: Sequence[str]) -> bool:
    """Whether an ignore pattern matches a path. A `*` also matches slashes."""
    return any(fnmatchcase(path, pattern) for pattern in patterns)


def ignores_directory(folder: str, patterns: Sequence[str]) -> bool:
    """Whether a pattern covers every possible file in a directory, which is absolute or relative to the root."""
    prefix = f"{folder}/" if folder else ""
    return any(pattern.endswith("*") and fnmatchcase(prefix, pattern) for pattern in patterns)


def survives(confirmed: Collection[PlacementCandidate], needs_persistent: bool) -> bool:
    """Whether these confirmed copies meet the minimum: one copy, on a persistent node if the fleet has one."""
    return any(not (needs_persistent and candidate.ephemeral) for candidate in confirmed)
