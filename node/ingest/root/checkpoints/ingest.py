"""Ingests each checkpoint directory as one artifact, once it is complete.

A directory waits while files are missing or open. Without a completion marker, it must also be unchanged between two
inspections. The special cases are:

* A directory that has waited for half a minute is copied as it is, periodically and in a final flush. The copy counts
  as torn (see `withholding`), unless it is a whole state of a node's own data. The directory stays unprotected.
* An incomplete directory without a writer counts as abandoned after ten quiet minutes, in case the rules are wrong.
  It is then kept as `NAME~incomplete`, and counts as protected.
* A directory that only lost files is not a new version: it is being deleted, or its deletion was interrupted.
* A running job's log directory, or a complete directory with an open log, is copied periodically.
"""

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path

from node.base.host.accounts import permission_denied
from node.base.host.tasks import run_in
from node.ingest.files.pacing import INCOMPLETE_SECONDS, CopyPacing
from node.ingest.files.readiness import QuietTimes, seconds_until_ready
from node.ingest.root.checkpoints.copies import copy_as_listed, copy_busy_folder
from node.ingest.root.checkpoints.matcher import CheckpointMatcher
from node.ingest.root.context import IngestContext, Ingested
from node.ingest.root.cut_replicas import cut_folder_meta, shrunk_files
from node.ingest.root.found import FolderFound, found_at
from node.ingest.root.open_logs import BYTES_PER_SECOND
from node.ingest.root.rechecks import read_events
from node.ingest.root.torn_files import has_left
from node.ingest.root.watcher import Watcher
from node.saves.contents import broken_link, database_in, left_out_of, save_time_ns, saved_before
from node.saves.fingerprints import Fingerprints
from node.saves.formats import UNREADABLE
from node.saves.frameworks import Checkpoint, Framework, framework_of, holds_others, whole, will_be_renamed
from node.saves.inspection import examine, mark_without_logs
from node.saves.names import may_be_save, mentions_data
from node.saves.rotation import is_being_deleted
from protocol.clock import modified_ns
from protocol.composites import Meta
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, code_of
from protocol.events import Withdrawn
from protocol.fleet import Kind, Routing
from protocol.names import INCOMPLETE, InvalidNameError, name_apart
from protocol.replication.causality import extension_of
from protocol.retention.versions.removals import standing
from protocol.values import (
    EXTENDS,
    LINK_MARK,
    NO_DIGEST,
    OPEN_MARK,
    ROTATED_MARK,
    TORN_MARK,
    Digest,
    Place,
    Record,
    State,
    text_in,
)
from storage.archive.tree import Tree, read_tree, with_link_targets
from storage.blobstore.claims import RECORD_WAIT_SECONDS
from storage.blobstore.ingest import Accepted
from storage.errors import ClaimedElsewhereError, FileChangingError, FileGoneError, InvalidPathError, StoreError
from storage.portable.errors import FileError
from storage.portable.link_targets import WEIGHTS
from storage.portable.scan import DEPTH_MAX

WORKERS = 4  # directories pinned and hashed concurrently, so that a large one does not delay pinning the others
INSPECT_SECONDS_MIN = 0.1  # between inspections of one directory; also at least four times the duration of one
RETRY_SECONDS = 30.0  # after a failure
UNCHANGED_SECONDS = 600.0  # a known directory without events is inspected again after this
OWN_LINKS = {"logs/debug-core.log"}  # wandb links its debug log from the user's cache into every run
TEMPORARY_NAME = "its name is temporary"
ANY_PROGRAM = Framework("a program", (whole,))
KEEPS_CHANGING = Reason(Code.FILE_CHANGING, "keeps changing, and is copied periodically; stop its program first")


@dataclass(slots=True)
class PendingFolder:
    """A directory that is queued for inspection."""

    found: FolderFound
    due: float = 0.0
    why: Reason = NO_REASON  # why it is not ingested yet
    copied: float = 0.0  # when it was last inspected as the directory of a running job
    taken: tuple[int, float] = (0, 0.0)  # the non-log files' change token at the last copy, and when logs are due
    had_writer: bool = False  # at the last inspection
    began: float = 0.0  # when its last inspection began, which may still be running
    why_since: float = 0.0  # when the inspection that gave `why` began
    changed_after: float = 0.0  # the last change that an inspection has found was made after this time
    busy_copy_at: float = 0.0  # when the inspection began that last had it copied as it is
    busy_copy_mark: int = 0  # the change token of the last such copy that succeeded
    busy_copy_digest: Digest = NO_DIGEST
    claimed: bool = False  # by another node on the shared root
    orphaned: bool = False  # that node did not ingest it in time

    def is_incomplete_after(self, asked: float) -> bool:
        """Whether an inspection that began after a request has found the directory incomplete."""
        return bool(self.why) and self.why_since > asked


@dataclass(frozen=True, slots=True)
class Inspection:
    """The result of inspecting a directory."""

    tree: Tree
    folders: tuple[str, ...]  # its subdirectories, which need watches
    known: bool = False
    lacks: str = ""  # why it is incomplete, or empty
    has_writer: bool = False  # a program has a file in it open for writing
    marked: bool = False  # the framework's completion marker is present
    is_plain: bool = False  # it lacks nothing, and neither a framework nor a `complete` marker has a say in that
    still_running: bool = False  # its program is still running, and the partial content is useful
    without_logs: int = 0  # for a complete directory with an open log, a change token of the other files
    grouping: bool = False  # it contains checkpoints, which are separate artifacts, so it is not one itself
    rest_of: Digest | None = None  # the digest of the version of which it is a partly deleted or damaged copy
    vacated: bool = False  # a user has begun to delete that version's original or replica


class CheckpointIngestor:
    """Ingests the checkpoint directories of one root. Methods run on the event loop unless they say otherwise."""

    def __init__(self, ingestor: IngestContext, pacing: CopyPacing, is_final_flush: Callable[[], bool]) -> None:
        self._ingestor = ingestor
        self._quiet = QuietTimes()
        self._pacing = pacing
        self._is_final_flush = is_final_flush
        self._threads = ThreadPoolExecutor(WORKERS, "folders")
        self._reading = threading.Lock()  # concurrent listings of thousands of files are several times slower
        self._waiting: dict[str, PendingFolder] = {}
        self._busy: dict[str, PendingFolder] = {}
        self.remainders: dict[str, Digest] = {}  # partly deleted directories, and their version's digest
        self.shared: dict[str, int] = {}  # by real path: the marks of directories that are a host's share of a save
        self._settled: dict[str, float] = {}  # known directories, and when their last inspection began
        self._asked = 0.0  # the time of the latest safety check
        self._split: dict[str, int] = {}  # the change tokens of directories that are no longer artifacts
        self.split_count = 0  # how often directories were split up; only a later scan sees their files
        self._wake = asyncio.Event()

    @property
    def _watcher(self) -> Watcher:
        return self._ingestor.started_watcher

    @cached_property
    def _fingerprints(self) -> Fingerprints:
        return Fingerprints(self._ingestor.blobstore.trees)

    def matcher(self) -> CheckpointMatcher:
        """Return a matcher for the current hosts file."""
        return CheckpointMatcher.of_kinds(
            os.path.realpath(self._ingestor.root),
            self._ingestor.fleet().kinds,
            self._ingestor.blobstore.store.replica_folders,
            self._mark_of,
            self._has_version,
        )

    def _mark_of(self, path: str) -> int | None:
        """Return the change token that is recorded for the artifact at a path, or None if there is none."""
        place = self._ingestor.blobstore.place_at(path)
        return place.inode if place is not None and place.inode != self._split.get(path) else None

    def _has_version(self, path: str, kind: str) -> bool:
        """Return whether the cluster has a directory as one artifact. Runs in a thread."""
        try:
            names = self._ingestor.group.possible_names(kind, f"{path}/")
        except InvalidNameError:
            return False
        versions_of = self._ingestor.manifest.thread_catalog.versions
        return any(newest.state is State.LIVE for name in names for newest in versions_of(name)[:1])

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def found(self, found: FolderFound) -> None:
        """Queue a directory that an event or a scan reported."""
        settled = self._settled.get(found.path, 0.0)
        if not found.live and settled > max(self._asked, time.monotonic() - UNCHANGED_SECONDS):
            return
        self._settled.pop(found.path, None)
        waiting = self._waiting.setdefault(found.path, PendingFolder(found))
        waiting.found = replace(found, live=found.live or waiting.found.live)
        if waiting.copied <= self._asked:
            waiting.due = 0.0
            self._ingestor.writing.set()
        elif found.live:  # its program may have exited; until then, an inspection copies nothing before the interval
            waiting.due = min(waiting.due, waiting.copied + self._settle_seconds)
        self._wake.set()

    def recheck_all(self) -> None:
        """Make the next scan inspect every directory, even those without events."""
        self._settled.clear()
        self._asked = time.monotonic()
        for waiting in self._waiting.values():
            if waiting.why:  # it may have been completed, or removed
                waiting.due = 0.0
        self._wake.set()

    def ingesting(self, asked: float | None = None) -> Iterator[str]:
        """Yield the directories that may be ingested soon, for the request at the time `asked` or the latest one.

        Only an inspection that began after the request shows that a directory is incomplete. Later requests cause
        further inspections, for which this one does not wait.
        """
        asked = self._asked if asked is None else asked
        for path, each in (self._waiting | self._busy).items():  # an event during an inspection queues a new entry
            is_left_to_claimer = each.claimed and not each.why
            is_resting = path not in self._busy and (is_left_to_claimer or each.copied > asked)
            if not (is_resting or each.is_incomplete_after(asked)):
                yield path

    def being_written(self) -> Iterator[tuple[str, str]]:
        """Yield the path and kind of each waiting directory, except those of running jobs, which get copies."""
        for path, each in (self._busy | self._waiting).items():
            kind = self._watcher.matcher.found.get(path)
            if kind and not each.copied:
                yield path, kind

    def incomplete(self) -> dict[str, Reason]:
        """Return the incomplete directories, with the reason for each. They stay listed during an inspection."""
        return {each.found.path: each.why for each in (*self._busy.values(), *self._waiting.values()) if each.why}

    async def run(self) -> None:
        while True:
            now = time.monotonic()
            due = [path for path, waiting in self._waiting.items() if waiting.due <= now and path not in self._busy]
            for path in due:
                self._busy[path] = self._waiting.pop(path)
                self._ingestor.spawn(self._process(path, self._busy[path]))
            self._wake.clear()
            pending = [waiting.due for path, waiting in self._waiting.items() if path not in self._busy]
            with suppress(TimeoutError):
                async with asyncio.timeout(min(pending) - time.monotonic() if pending else None):
                    await self._wake.wait()

    async def _process(self, path: str, waiting: PendingFolder) -> None:
        try:
            waiting.began = time.monotonic()
            versions = self._ingestor.manifest.versions(self._name(waiting.found))
            half = self._is_kept_as_half(path, versions)
            inspection = await self._in_thread(self._inspect, path, half, versions)
            self.remainders.pop(path, None)
            if inspection is None:
                self._gone(path)
            elif (
                inspection.known
                or (half and inspection.lacks and not inspection.still_running and self._is_taken(path, inspection))
                or self._is_safe_rest(path, inspection)
            ):
                self._known(path)
            elif inspection.grouping:
                self._split_up(
                    path, f"{path} now contains separate checkpoints or live files, so it is not one artifact"
                )
            else:
                await self._ingest_or_wait(waiting, inspection)
        except ClaimedElsewhereError as claim:
            self._leave_to(path, waiting, claim)
        except FileChangingError:
            self._again(path, replace(waiting, due=time.monotonic() + INSPECT_SECONDS_MIN, why=NO_REASON))
        except FileGoneError, FileNotFoundError:
            self._gone(path)
        except Exception as error:  # one directory's failure must not stop the others
            why = f"{error}" if isinstance(error, StoreError | InvalidNameError | OSError) else repr(error)
            failure = Reason(code_of(error), f"{path} was not accepted: {why}")
            self._ingestor.report_once(path, "error", "not_accepted", failure)
            waiting.why = Reason(failure.code, f"is incomplete: {why}")
            waiting.due = time.monotonic() + RETRY_SECONDS
            self._again(path, waiting)
        finally:
            del self._busy[path]
            self._wake.set()

    def _leave_to(self, path: str, waiting: PendingFolder, claim: ClaimedElsewhereError) -> None:
        """Leave a directory to the node that claimed it, and take over if that node does not ingest it in time."""
        if waiting.orphaned:  # the takeover failed, so the claimer has recorded it
            self._known(path)
            return
        self._watcher.provenance.blocked(f"{path}/")
        left_seconds = RECORD_WAIT_SECONDS - claim.age_seconds
        due = time.monotonic() + max(INSPECT_SECONDS_MIN, left_seconds)
        self._again(path, replace(waiting, due=due, claimed=True, orphaned=left_seconds <= 0))

    def _again(self, path: str, waiting: PendingFolder) -> None:
        """Queue a directory again after an inspection, and keep the requests and events that arrived meanwhile."""
        waiting.why_since = waiting.began
        if waiting.why and waiting.began <= self._asked:
            waiting.due = 0.0
        if (newer := self._waiting.get(path)) is not None:
            waiting.due = min(waiting.due, newer.due)
            waiting.found = replace(waiting.found, live=waiting.found.live or newer.found.live)
        self._waiting[path] = waiting

    def _gone(self, path: str) -> None:
        self._ingestor.gone(Path(path))
        may_be_back = path in self._waiting  # it was reported again during the inspection
        if not may_be_back:
            self._watcher.matcher.forget(path)
            self._stop_waiting(path)

    def _known(self, path: str) -> None:
        self._settled[path] = self._busy[path].began
        self._stop_waiting(path)

    def _stop_waiting(self, path: str) -> None:
        self._quiet.forget(path)
        self._pacing.note_settled(path)
        self._watcher.provenance.known(f"{path}/")
        self._watcher.unprotected.known(path)

    def _split_up(self, path: str, why: str) -> None:
        """Stop treating a directory as one artifact, so that its contents are ingested separately."""
        self.split_count += 1
        place = self._ingestor.manifest.place(f"{path}/")
        if place is not None:
            self._ingestor.post(Withdrawn(place, why))
        if (known := self._ingestor.blobstore.place_at(f"{path}/")) is not None:
            self._split[known.path] = known.inode
        self._watcher.matcher.forget(path)
        self._stop_waiting(path)
        self._ingestor.spawn(self._watcher.rescan())

    def _is_kept_as_half(self, path: str, versions: Sequence[Record]) -> bool:
        """Return whether a directory was stored only as incomplete. A tracker file beside it may yet complete it."""
        manifest = self._ingestor.manifest
        place = manifest.place(f"{path}/")
        if place is None or place.published:
            return False
        if place.digest == NO_DIGEST:  # it was copied
            return bool(versions) and OPEN_MARK in versions[0].meta
        # The version of a periodic copy keeps its `OPEN_MARK` if the directory is then ingested with the same content.
        records = manifest.sharers(place.digest)
        return bool(records) and all(f"~{INCOMPLETE}" in record.name for record in records)

    def _is_taken(self, path: str, inspection: Inspection) -> bool:
        """Return whether a directory was already ingested in its current state."""
        place = self._ingestor.manifest.place(f"{path}/")
        return place is not None and place.inode == inspection.tree.mark

    def _is_safe_rest(self, path: str, inspection: Inspection) -> bool:
        """Return whether a directory is the rest of a durable version. The rest of any version is unregistered."""
        if inspection.rest_of is None:
            return False
        self.remainders[path] = inspection.rest_of
        place = self._ingestor.manifest.place(f"{path}/")
        if place is not None and place.digest == inspection.rest_of:
            self._ingestor.post(Withdrawn(place, f"files were removed from {path}", vacated=inspection.vacated))
        return self._ingestor.is_durable(inspection.rest_of)

    def _inspect(self, path: str, half: bool, versions: Sequence[Record]) -> Inspection | None:
        """Check in a thread whether a directory is complete; None if deleted. `half`: it was stored as incomplete."""
        folder = self._ingestor.root / path
        try:
            with self._reading:
                tree, broken = _read(folder)
                mark = tree.mark  # cache it here: it is slow for thousands of files, and the loop reads it
        except FileNotFoundError, NotADirectoryError:
            return None
        paths = [entry.path for entry in tree.listing.entries]
        folders = tuple(sorted({path.rpartition("/")[0] for path in paths} - {""}))
        for inside in tree.left_out.keys() - OWN_LINKS:
            self._watcher.unprotected.count.pass_link(f"{path}/{inside}")
        known = self._ingestor.blobstore.place_at(f"{path}/")
        if known is None:
            self._ingestor.blobstore.revalidator.links.wait_for_record(f"{path}/", tree.mtime_ns)
        self._repair_if_truncated(known, tree, versions)
        watched = bool(self._watcher.matcher.found.get(path))
        may_be_rewritten = known is not None and self._would_record_rewrite(known, versions)
        known = self._ingestor.blobstore.revalidator.revalidate_folder(known, tree, watched, may_be_rewritten)
        is_same = known is not None and known.inode == mark
        self._record_files(known if is_same else None, tree)
        is_shared = bool(self.shared) and self.shared.get(os.path.realpath(folder)) == mark
        if is_shared or (is_same and not (half or broken)) or self._is_kept_by_file(path, tree):
            return Inspection(tree, folders, known=True)
        if (rest_of := self._rest_of(folder, tree, versions)) is not None:
            is_original = known is not None and not known.published
            vacated = is_original or self._ingestor.blobstore.revalidator.links.is_deleted(f"{path}/", rest_of)
            return Inspection(tree, folders, lacks="files were removed from it", rest_of=rest_of, vacated=vacated)
        checkpoint = Checkpoint(folder, tree)
        names = checkpoint.names
        framework, temp_file = framework_of(folder.name, names), will_be_renamed(folder.name, names)
        if framework is None and not temp_file and holds_others(names) and not self._watcher.matcher.is_stated(path):
            return Inspection(tree, folders, grouping=True)
        lacks = TEMPORARY_NAME if temp_file else broken
        findings = examine(checkpoint, framework)
        writing, log = findings.open_file, findings.open_log
        if self._has_live_files(path, paths, writing or log):
            return Inspection(tree, folders, grouping=True)
        marker = self._marker(path)
        lacks_marker = f"{marker} is missing" if marker and marker not in names else ""
        lacks = lacks or writing or database_in(paths) or lacks_marker or findings.lacks
        is_run = framework is not None and framework.still_running
        if framework and not lacks and not is_run and is_being_deleted(folder, tree):
            lacks = "files were just removed from it"
        has_writer = bool(writing or log)
        if lacks and not has_writer and (intact := self._damaged_copy_of(folder, tree, versions)) is not None:
            return Inspection(tree, folders, lacks=lacks, rest_of=intact)
        is_vouched_for = framework or marker
        lacks_only_logs = log and is_vouched_for and not lacks and not is_run
        without_logs = mark_without_logs(tree, self._settle_seconds) if lacks_only_logs else 0
        lacks = lacks or log
        return Inspection(
            tree,
            folders,
            lacks=lacks,
            has_writer=has_writer,
            marked=findings.marked,
            is_plain=not (lacks or is_vouched_for),
            still_running=bool(lacks if is_run else without_logs),
            without_logs=without_logs,
        )

    @property
    def _routing(self) -> Routing:
        return self._ingestor.fleet().routing_for(self._ingestor.node)

    @property
    def _settle_seconds(self) -> float:
        return max(INSPECT_SECONDS_MIN, self._routing.settle_seconds)

    def _would_record_rewrite(self, place: Place, versions: Sequence[Record]) -> bool:
        """Whether equal bytes would be a new version. Those of an outdated replica must not outrank the newest one."""
        kind = self._ingestor.fleet().kind_of(versions[0].name) if versions else None
        if kind is None or kind.delete != "propagate":
            return False
        return versions[0].digest == place.digest or versions[0].state is State.DELETED

    def _rest_of(self, folder: Path, tree: Tree, versions: Sequence[Record]) -> Digest | None:
        """Return the digest of the version of which this directory is a partly deleted, otherwise unchanged copy."""
        since = (each.digest for each in versions if each.state is State.LIVE and tree.mtime_ns <= modified_ns(each))
        alike = (digest for digest in since if self._ingestor.blobstore.trees.is_rest_of(digest, tree))
        return self._fingerprints.first_match(alike, folder, tree)

    def _damaged_copy_of(self, folder: Path, tree: Tree, versions: Sequence[Record]) -> Digest | None:
        """Return the digest of the version of which an incomplete directory is a damaged replica, or None."""
        trees = self._ingestor.blobstore.trees
        others = (each for each in versions if each.state is State.LIVE and each.origin != self._ingestor.node)
        alike = (each.digest for each in others if trees.is_replica_of(each.digest, modified_ns(each), tree))
        return self._fingerprints.first_match(alike, folder, tree)

    def _repair_if_truncated(self, replica: Place | None, tree: Tree, versions: Sequence[Record]) -> None:
        """Quarantine a replica whose files shrank without a new mtime, and raise FileChangingError. Blocks."""
        if replica is None or not replica.published or replica.inode == tree.mark:
            return
        same = [version for version in versions if version.digest == replica.digest]
        has_shrunk = any(shrunk_files(self._ingestor.blobstore, version, replica.path, tree) for version in same)
        if has_shrunk and self._damaged_copy_of(self._ingestor.root / replica.path, tree, same):
            self._ingestor.blobstore.revalidator.found_damaged(replica)
            raise FileChangingError(f"{replica.path} is damaged, and is fetched again")

    def _record_files(self, place: Place | None, tree: Tree, leaves: Sequence[Digest] = ()) -> None:
        """Record the hashes of an intact directory's files, unless they are known. Runs in a thread."""
        if place is None or place.digest == NO_DIGEST or not place.size:
            return
        with suppress(OSError):  # the next inspection tries again
            if not self._fingerprints.exist(place.digest):
                leaves = leaves or self._ingestor.manifest.load_leaves(place.digest) or ()
                self._fingerprints.record(place.digest, self._ingestor.root / place.path, tree, leaves)

    def _has_live_files(self, path: str, paths: list[str], writing: str) -> bool:
        """Return whether a directory among a kind's files has a live database, or is a run with an open metrics file.

        Either may stay open for days. Such a directory is ingested file by file from now on, which protects them.
        """
        matcher = self._watcher.matcher
        if not matcher.is_among_files(path):
            return False
        is_run = framework_of(path.rpartition("/")[2], ()) is None
        if database_in(paths) or (is_run and writing.endswith(".jsonl")):
            matcher.ingest_by_file(path)
            return True
        return False

    def _marker(self, path: str) -> str | None:
        """Return the name of the completion marker that the hosts file sets for this directory's kind."""
        matcher = self._watcher.matcher
        kind = self._ingestor.fleet().kind(matcher.found.get(path, ""))
        return kind.complete if kind and not matcher.is_among_files(path) else None

    def _is_kept_by_file(self, path: str, tree: Tree) -> bool:
        """Return whether an older release already ingested every file separately. Such directories stay that way."""
        blobstore, files = self._ingestor.blobstore, 0
        for index, entry in enumerate(tree.listing.entries):
            if entry.type == "file":
                place, (inode, size, mtime_ns) = blobstore.place_at(f"{path}/{entry.path}"), tree.stamp(index)
                if place is None or (place.inode, place.size, place.mtime_ns) != (inode, size, mtime_ns):
                    return False
                files += 1
        return files > 0

    async def _ingest_or_wait(self, waiting: PendingFolder, inspection: Inspection) -> None:
        """Ingest a directory if it is ready. Otherwise, or if it changes during the read, queue it again."""
        path = waiting.found.path
        self._watcher.watch_below(path, inspection.folders)
        quiet_seconds = self._quiet.observe(path, inspection.tree.mark)
        if not quiet_seconds:
            waiting.changed_after = waiting.why_since
        settle_seconds = self._settle_seconds
        wait_seconds = seconds_until_ready(inspection, quiet_seconds, settle_seconds, INCOMPLETE_SECONDS)
        now = time.monotonic()
        waiting.due = now + max(INSPECT_SECONDS_MIN, 4 * (now - waiting.began), min(wait_seconds, settle_seconds))
        try:
            if inspection.still_running:
                await self._copy_running(waiting, inspection)
                return
            waiting.copied = 0.0
            why = _why_incomplete(inspection.lacks)
            if wait_seconds <= 0:
                waiting.why = why
                await self._accept(waiting.found, inspection, take_over=waiting.orphaned)
                return
        except FileChangingError:
            waiting.changed_after = waiting.began
            waiting.due = now + INSPECT_SECONDS_MIN
            why = NO_REASON
        await self._copy_if_busy(waiting, inspection, why)
        waiting.why = why  # a reason ends a final flush's wait for the directory, so the copy comes first
        if waiting.busy_copy_at and waiting.changed_after > self._asked:
            waiting.why = waiting.why or KEEPS_CHANGING
        if waiting.why:
            files = sum(entry.type == "file" for entry in inspection.tree.listing.entries)
            self._watcher.unprotected.blocked(path, waiting.why, files, inspection.tree.size_bytes)
            self._watcher.provenance.blocked(f"{path}/")
        self._again(path, waiting)

    async def _copy_if_busy(self, waiting: PendingFolder, inspection: Inspection, why: Reason) -> None:
        """Copy a directory that is not ready as it is, if it has waited for long and the last copy's pause is over.

        Each request of a final flush gets one copy at once, except of a complete directory that may still settle.
        """
        found = waiting.found
        tree = inspection.tree
        kind = self._ingestor.fleet().kind(found.kind)
        may_settle = not why and waiting.changed_after <= self._asked
        is_final = self._is_final_flush() and waiting.busy_copy_at <= self._asked and not may_settle
        if self._pacing.wait_seconds(found.path, is_final) or kind is None or inspection.rest_of or not tree.size_bytes:
            return
        group = self._ingestor.group
        is_ours = next(filter(group.is_up, group.members()), None) in (self._ingestor.node, None)
        has_changed = tree.mark != waiting.busy_copy_mark  # a final flush ignores this, as a mapping may hide writes
        keeps_name = inspection.lacks != TEMPORARY_NAME  # otherwise no whole version would retire the copy
        is_due = is_ours and has_changed and keeps_name and has_left(self._ingestor, waiting.busy_copy_digest)
        if not (is_final or is_due):
            return
        waiting.busy_copy_at = waiting.began
        copy = partial(self._copy_busy, kind, inspection, is_final)
        with self._pacing.copying(found.path):
            unfinished = replace(inspection, lacks=KEEPS_CHANGING, still_running=True)
            waiting.busy_copy_digest = await self._put(found, unfinished, copy)
        waiting.busy_copy_mark = tree.mark

    def _copy_busy(self, kind: Kind, inspection: Inspection, is_final: bool, path: str, tree: Tree) -> Accepted:
        """Copy a busy directory. Only a node's own data may get its name, because a save may lack shards. Blocks."""
        blobstore = self._ingestor.blobstore
        folder = self._ingestor.root / path
        is_own = kind.namespace == "node" and kind.strategy != "broadcast" and not blobstore.store.shared
        is_data = is_own and inspection.is_plain and not _may_be_save(Checkpoint(folder, tree))
        may_be_whole = is_data and _read(folder)[0].mark == tree.mark  # one listing alone may mix two states
        return copy_busy_folder(blobstore, path, tree, may_be_whole, is_final)

    async def _copy_running(self, waiting: PendingFolder, inspection: Inspection) -> None:
        """Copy a running job's directory if it has changed and is due, and schedule the next inspection."""
        path = waiting.found.path
        began = waiting.began
        interval = self._routing.auto_sync_interval_seconds
        pause, taken = max(interval, inspection.tree.size_bytes / BYTES_PER_SECOND), waiting.taken
        is_due = inspection.without_logs != taken[0] or began >= taken[1] or waiting.copied <= self._asked
        was_closed = waiting.had_writer and not inspection.has_writer
        if (is_due or was_closed) and not self._is_taken(path, inspection):
            await self._accept(waiting.found, inspection, take_over=False)
            taken = inspection.without_logs, began + pause
        elif not is_due:
            pause = taken[1] - time.monotonic()
        self._known(path)
        # Neither new weights nor an event that arrived during this inspection may wait for the log's interval.
        if inspection.without_logs or path in self._waiting:
            pause = min(pause, self._settle_seconds)
        due = time.monotonic() + (max(INSPECT_SECONDS_MIN, pause) if began > self._asked else 0.0)
        self._waiting[path] = PendingFolder(
            waiting.found, due, copied=began, taken=taken, had_writer=inspection.has_writer
        )

    def _name(self, found: FolderFound) -> str:
        """Return the artifact name, or "" if no kind matches."""
        kind = self._ingestor.fleet().kind(found.kind)
        return self._ingestor.group.name_of(kind.name, f"{found.path}/") if kind is not None else ""

    async def _accept(self, found: FolderFound, inspection: Inspection, take_over: bool) -> None:
        """Ingest a directory in its inspected state, which then counts as protected."""
        if not self._name(found):  # a modified replica of a directory that was put is not an artifact
            self._split_up(found.path, f"{found.path}/ was changed")
            return
        store = partial(self._ingestor.blobstore.accept_folder, take_over=take_over)
        if inspection.still_running or inspection.tree.linked:
            store = partial(copy_as_listed, self._ingestor.blobstore, take_over=take_over)
        await self._put(found, inspection, store)
        self._known(found.path)

    async def _put(self, found: FolderFound, inspection: Inspection, store: Callable[[str, Tree], Accepted]) -> Digest:
        """Store a directory with `store`, which runs in a thread, record it as a version. Returns its digest."""
        ingestor, path = self._ingestor, f"{found.path}/"
        name = self._name(found)
        status = await self._in_thread(os.stat, ingestor.root / path)  # stat first: the trainer may delete it later
        seen = found_at(path, found.kind, status)
        await read_events(ingestor)
        began = time.monotonic()
        accepted = await self._in_thread(store, path, inspection.tree)
        ingestor.overwrites.note_read(path, began)
        versions = ingestor.manifest.versions(name)
        extended = await self._in_thread(self._extended_by, path, inspection.tree, versions) if versions else []
        entries = [path + entry.path for entry in inspection.tree.listing.entries]
        await self._in_thread(ingestor.sources.sync, ingestor.root, entries)
        if inspection.tree.left_out:
            why = Reason(Code.UNSUPPORTED_FILE, f"{found.path} {left_out_of(inspection.tree.left_out)}")
            ingestor.report_once(found.path, "warning", "left_out", why)
        if inspection.lacks and not inspection.still_running:
            name = name_apart(name, INCOMPLETE)
            message = f"{found.path} is incomplete ({inspection.lacks}), and is kept as {name}"
            ingestor.report(Report("warning", "incomplete", message))
        await ingestor.wait_for_space()  # its files are already hard-linked or copied
        known = found.live or ingestor.is_new(name, seen, accepted)
        meta: Meta = saved_before(inspection.tree, ingestor.manifest.versions(name))
        # the user's directory is left as it is, and the private copy may be evicted like a replica
        if inspection.tree.linked:
            meta += (LINK_MARK, ROTATED_MARK)
        saved_ns = 0
        if inspection.lacks:
            meta += (OPEN_MARK if accepted.place else TORN_MARK,)
        else:
            meta += await cut_folder_meta(ingestor, name, path, inspection.tree)
            meta += extension_of(extended)
            saved_ns = save_time_ns(inspection.tree)
        ingestor.put(name, Ingested(accepted, meta=meta, saved_ns=saved_ns), known)
        await self._in_thread(self._record_files, accepted.place, inspection.tree, accepted.leaves)
        await ingestor.committed()  # a barrier ends with this ingestion, and its caller then reads the manifest
        return accepted.digest

    def _extended_by(self, path: str, tree: Tree, versions: Sequence[Record]) -> list[Record]:
        """Return the versions from other nodes to which a directory has only added files. Blocks."""
        ingestor = self._ingestor
        extended = []
        for version in standing(versions):
            is_foreign = version.origin != ingestor.node or text_in(version.meta, EXTENDS)
            if not is_foreign or not ingestor.blobstore.trees.is_extension_of(version.digest, tree):
                continue
            if self._fingerprints.confirm(version.digest, ingestor.root / path, tree):
                extended.append(version)
        return extended

    async def _in_thread[Result](self, function: Callable[..., Result], *arguments: object) -> Result:
        return await run_in(self._threads, function, *arguments)


def _why_incomplete(lacks: str) -> Reason:
    if lacks.endswith(UNREADABLE):
        return permission_denied()
    return Reason(Code.CHECKPOINT_INCOMPLETE, f"is incomplete: {lacks}") if lacks else NO_REASON


def _may_be_save(directory: Checkpoint) -> bool:
    """Whether a directory has a file that is named like weights, or fails the checks that hold for any save."""
    for entry in directory.tree.listing.entries:
        if (entry.path.endswith(WEIGHTS) or may_be_save(entry.path)) and not mentions_data(entry.path):
            return True
    return bool(ANY_PROGRAM.lacks(directory))


def _read(folder: Path) -> tuple[Tree, str]:
    """List a directory, following symlinks. Also return a message about a symlink that makes it incomplete, or "".

    Symlinks in a wandb run are not followed: they point to checkpoints, which each new log line would copy again.
    """
    try:
        tree = read_tree(folder, DEPTH_MAX)
    except FileError as error:
        raise InvalidPathError(str(error)) from error
    by_name = framework_of(folder.name, ())
    if by_name is not None and by_name.still_running:
        return tree, ""
    tree = with_link_targets(folder, tree)
    if not tree.left_out:
        return tree, ""
    names = {path.partition("/")[0] for path in (*tree.left_out, *(entry.path for entry in tree.listing.entries))}
    return tree, broken_link(tree, is_checkpoint=framework_of(folder.name, names) is not None)
