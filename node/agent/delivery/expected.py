"""Derives from the manifest which plain files this node should have. Runs on the event loop."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from glob import escape
from typing import TYPE_CHECKING

from node.replicas.live.marks import LARGE_MARK
from protocol.composites import is_index
from protocol.names import FOLDER_KIND, INDEX_KIND, called, folder_name
from protocol.placement.ranking import wanted_by_role
from protocol.replication.control_records import broadcast_name, pin_name
from protocol.replication.withholding import is_passed_over, may_be_half_written
from protocol.streams.marks import is_directory, is_paged, original_of, size_of
from protocol.streams.view import StreamView
from protocol.values import Record, State

if TYPE_CHECKING:
    from node.context.context import AgentContext
    from node.replicas.directories.replicas import DirectoryReplicas
    from node.replicas.live.replicas import Replicas, ReplicaState

PAGE = 100  # names that are checked at once: about 10 ms on the event loop


@dataclass(frozen=True, slots=True)
class Expected:
    """The file or directory that programs on this node should find."""

    name: str
    path: str  # a directory's ends in "/"
    record: Record  # the version or snapshot that it should have
    versions: list[Record]  # those of its name, newest first
    replica: ReplicaState | None  # only for a database or log, which this node assembles


def subject_of(record_name: str, node: str) -> str:
    """Return the artifact that a version, a snapshot, a broadcast or a pin on this node is about."""
    return called(record_name.removeprefix(pin_name(node, "")).removeprefix(broadcast_name("")))


async def candidate_names(context: AgentContext) -> AsyncIterator[set[str]]:
    """Yield pages of the names that this node may want, each once. The other kinds are not read."""
    role = context.core.ctx.host.role
    kinds = [f"{kind.name}/" for kind in context.fleet.kinds if wanted_by_role(kind, role)]
    indirect = [f"{form}/{kind}" for form in (INDEX_KIND, FOLDER_KIND) for kind in kinds]
    seen: set[str] = set()
    for prefix in (pin_name(context.node, ""), broadcast_name(""), *indirect, *kinds):
        after = ""
        while page := await context.manifest.queries.list_artifacts(f"{escape(prefix)}*", limit=PAGE, after=after):
            after = page[-1].record.name
            names = {subject_of(each.record.name, context.node) for each in page} - seen
            if prefix not in kinds:  # plain files come last, and there may be millions
                seen |= names
            yield names


def expected_of(
    context: AgentContext, replicas: Replicas, directories: DirectoryReplicas, name: str
) -> Expected | None:
    """Return what should be at the path of a name, or None if this node wants no plain file of it."""
    view = context.core.streams
    policy = context.core.policy
    versions = versions_of(view, replicas, name)
    if not versions or not _is_wanted(context, versions[0]):
        return None
    record = _newest_due(context, versions)
    replica = None
    paths: Sequence[str] = ()  # a run's snapshot, a multi-host checkpoint and a directory's conflict copy have none
    if is_paged(record) or policy.is_assembled(record):
        replica = replicas.state_of(name)
        record = next((each for each in versions if each.hlc <= replica.hlc or _was_sent(view, each)), record)
        paths = replicas.possible_paths(record)
    elif not is_index(record.name):
        paths = policy.paths(record)
    elif is_directory(record) and not original_of(record):
        paths = directories.paths(record)
    if not paths or policy.was_cleaned_up(record):
        return None
    return Expected(name, paths[0], record, versions, replica)


def versions_of(view: StreamView, replicas: Replicas, name: str) -> list[Record]:
    """Return the snapshots of a name, and its versions as a file and as an archive, newest first.

    This may leave out snapshots that are older than the name's assembled file.
    """
    note = replicas.files.notes.get(name)
    found = replicas.recent_snapshots(name) if note else []
    if not (note and found and found[-1].hlc <= note.hlc):
        found = view.snapshots(name)
    for versions in (view.ctx.versions(name), view.ctx.versions(folder_name(name))):
        if versions and versions[0].state is State.LIVE:
            live = [each for each in versions if each.state is State.LIVE and not is_passed_over(each, versions)]
            found += [each for each in live if not may_be_half_written(view.ctx, each)]
    return sorted(found, key=lambda each: each.order, reverse=True)


def _newest_due(context: AgentContext, versions: list[Record]) -> Record:
    """Return the newest state that a file should have. A small log follows the periodic versions of a live writer."""
    newest = versions[0]
    whole = next((each for each in versions if not is_index(each.name)), None)
    is_small = is_paged(newest) and LARGE_MARK not in newest.meta
    if not is_small or whole is None or context.core.policy.is_assembled(whole):
        return newest
    return whole if context.core.members.is_alive(newest.origin) or whole.size == size_of(newest) else newest


def _is_wanted(context: AgentContext, record: Record) -> bool:
    """Whether policy delivers a version here. The files that were written in this root belong to its users."""
    policy = context.core.policy
    if policy.windows.is_outside(record):
        return False
    return not policy.was_written_here(record) and policy.wants(record) and not policy.refusal(record)


def _was_sent(view: StreamView, record: Record) -> bool:
    """Whether a state of a live file has left its writer, or still can. A spot host's last one often dies with it."""
    parts = view.content_records(record)
    absent = (part for part in parts if not view.backlog.may_return(part.digest))
    return bool(parts) and all(view.copies_made(part) or view.is_reachable(part.digest) for part in absent)
