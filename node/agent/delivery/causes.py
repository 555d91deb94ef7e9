"""Explains why a wanted file is missing or behind. The explanation never decides whether it is."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from node.agent.delivery.expected import Expected
from node.agent.delivery.on_disk import Found
from protocol import shell
from protocol.errors import NO_REASON, Code, Reason, code_in
from protocol.names import SQLITE_SIDECARS
from protocol.streams.marks import size_of
from protocol.values import size_of_all
from storage.blobstore.blobstore import BlobStore

if TYPE_CHECKING:
    from node.context.context import AgentContext

REMEDIES = {
    Code.DISK_FULL: "free space (see `spore doctor` and `spore du`), or raise max_bytes or max_disk_usage_percent",
    Code.STORE_UNAVAILABLE: "repair the root's disk or mount",
    Code.HOLDERS_DOWN: "start a holder (see `{where}`), `spore adopt` a backup, or give the file up with `spore rm`",
    Code.PEER_NOT_ACCEPTING: "run `spore drain --undo`",
    Code.IN_PROGRESS: "wait, or run `{sync_first}`",
    Code.QUEUED: "run `{sync}`",
    Code.CONFLICT: "`{get}` gets the newest version, and keeps yours",
    Code.FILE_IN_USE: "close the program that has it open",
    Code.PERMISSION_DENIED: "let the agent's user write there, and run `{get}`",
}
OWN_SYMLINK = "its path has your own symlink to another file"
NOT_WRITTEN = "this node's store has the content, but has not written it to its path"
OTHER_REMEDY = "see `spore logs`, and run `{get}`"


class Download(NamedTuple):
    """The state of the content that a file needs. `why` is empty once this node's store has all of it."""

    why: Reason = NO_REASON
    waiting_bytes: int = 0  # those that have no space reserved yet


def download_of(context: AgentContext, expected: Expected) -> Download:
    """Describe the content that is still to come. Runs on the event loop."""
    core = context.core
    needed = core.streams.content_records(expected.record)
    lacking = [record for record in needed if not core.ctx.holds(record.digest)]
    if needed and not lacking:
        return Download()
    waiting = [record for record in lacking if record.digest not in core.inbound.arriving]
    if not needed or not all(core.streams.is_reachable(record.digest) for record in waiting):
        return Download(Reason(Code.HOLDERS_DOWN, "no node that is up has its content"))
    if core.drain.active:
        return Download(Reason(Code.PEER_NOT_ACCEPTING, "this node is drained"))
    waiting_bytes = size_of_all(waiting)
    if len(waiting) < len(lacking):
        return Download(Reason(Code.IN_PROGRESS, "it is still downloading"), waiting_bytes)
    return Download(Reason(Code.QUEUED, "it waits for its download"), waiting_bytes)


def explain(blobstore: BlobStore, expected: Expected, found: Found, download: Download) -> Reason:
    """Return the cause, and the remedy after the last semicolon. It blocks."""
    cause = _cause(blobstore, expected, found, download)
    code = code_in(cause)
    if code is not Code.DISK_FULL and "; " in cause:  # it has its own remedy
        return Reason(code, cause)
    remedy = REMEDIES.get(code, OTHER_REMEDY).format(
        where=shell.command("spore", "where", expected.name),
        sync=shell.command("spore", "sync", expected.name),
        sync_first=shell.command("spore", "sync", expected.name, "--priority", "high"),
        get=shell.command("spore", "get", expected.name, "--here"),
    )
    return Reason(code, f"{cause}; {remedy}")


def command_for(why: Reason, name: str, path: Path) -> str:
    """Return the command that delivers a file, once any obstacle that `why` describes is gone."""
    sync = shell.command("spore", "sync", name)
    if why.startswith(OWN_SYMLINK):
        return f"{shell.command('unlink', path)} && {sync}"
    if why.code is Code.PEER_NOT_ACCEPTING:
        return "spore drain --undo"
    if why.code in (Code.IN_PROGRESS, Code.QUEUED, Code.HOLDERS_DOWN, Code.FILE_IN_USE, Code.DISK_FULL):
        return sync
    return shell.command("spore", "get", name, "--here")


def _cause(blobstore: BlobStore, expected: Expected, found: Found, download: Download) -> str:
    if expected.replica and expected.replica.obstacle:  # first, because a busy file is always downloading too
        return expected.replica.obstacle
    if download.waiting_bytes and (refusal := blobstore.space.refusal(download.waiting_bytes)):
        return refusal
    if download.why:
        return download.why
    path = blobstore.store.root / expected.path
    if os.path.islink(path):  # `get --here` does not replace one
        sync = shell.command("spore", "sync", expected.name)
        remedy = f"to get the published version, delete it and run `{sync}`"
        return Reason(Code.CONFLICT, f"{OWN_SYMLINK}; {remedy}")
    if found.exists and not found.is_replica:
        return Reason(Code.CONFLICT, "its path has your own file, or a replica that was changed")
    parent = next(filter(os.path.lexists, path.parents))
    if not os.path.isdir(parent) or (parent != blobstore.store.root and os.path.islink(parent)):
        return Reason(Code.UNSUPPORTED_FILE, f"{parent} is a file or a symlink, and must be a directory")
    if not os.access(parent, os.W_OK | os.X_OK):
        return Reason(Code.PERMISSION_DENIED, f"the directory {parent} is not writable")
    if expected.replica is None and any(os.path.lexists(f"{path}{suffix}") for suffix in SQLITE_SIDECARS):
        return Reason(Code.FILE_IN_USE, "a database's WAL or journal is beside its path")
    assembled_bytes = 0 if expected.replica else size_of(expected.record)  # a directory is built beside its packs
    if assembled_bytes and not blobstore.space.can_spare(assembled_bytes):
        return Reason(Code.DISK_FULL, "the disk is too full for its plain directory")
    return NOT_WRITTEN
