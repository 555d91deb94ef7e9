"""Turns the checkpoint directories that a job writes into a watched directory into shares. It runs in a thread."""

import asyncio
import os
import time
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from node.base.files.paths import name_of, parent_of
from node.capture.watch.access import Access
from node.capture.watch.deferral import CHANGING, Deferred
from node.capture.watch.read_probe import ReadProbe
from node.capture.watch.registry import Registration
from node.capture.watch.settings import Settings
from node.capture.watch.shares.registry import Shared, Shares
from node.capture.watch.shares.writing import ShareUpload, on_loop
from node.context.context import AgentContext
from node.ingest.files.readiness import QuietTimes
from node.saves.checkpoints import subset
from node.saves.frameworks import Checkpoint, IncompleteError
from node.saves.inspection import examine
from node.saves.names import is_log_in_checkpoint
from node.saves.proofs import NAMES_A_RANK, is_share, proof_of
from protocol.errors import Code, Reason, SporeError, reason_of
from protocol.holds import Cause
from protocol.retention.watch_retention import KEEP_LAST
from protocol.shares.records import Job, Proof, Share
from protocol.steps import step_of
from protocol.streams.sharing import RetiredSaveError, next_count, on_disk_text, slack_ms
from protocol.streams.summary import owners_text, stream_of
from storage.archive.tree import Tree, read_tree, with_link_targets
from storage.errors import FileChangingError
from storage.portable.shares import PARTIAL
from storage.snapshots.listing import Listing

UNFINISHED_MAX = 1_000  # directories whose first sighting is remembered
MILLISECOND_NS = 10**6
ADDED_LATE = Reason(
    Code.UNSUPPORTED_FILE, "is a retired save, so a file that was added to it has no copy; move that file"
)


class _LocalSave(NamedTuple):
    """The files that the job has written into one checkpoint directory on this host."""

    path: str  # relative to the watched directory
    folder: Path
    name: str  # of the save in the cluster
    written: Tree
    files: Tree  # the same without the logs, which may change at any time
    previous: Shared | None  # this job's last share of the same directory

    def extends_previous(self) -> bool:
        """Whether files were only added to the previous share, as by a slower rank, so that this is no new save."""
        if self.previous is None:
            return False
        unchanged_files = sum(mtime_ns <= self.previous.saved_ns for mtime_ns in self.files.mtimes_ns)
        return unchanged_files >= self.previous.files


class _LastUpload(NamedTuple):
    shared: Shared
    listing: Listing  # spares reading the files again if that share grows


class _UnsharedSaves:
    """Tracks the checkpoint directories that the job is writing, from their first sighting until they are shared."""

    def __init__(self) -> None:
        self.first_seen_ns: dict[str, int] = {}
        self._finished_marks: dict[str, int] = {}  # of the saves whose files were complete, until they are stored
        self._quiet = QuietTimes()

    def observe(self, path: str, files: Tree) -> float:
        """Note the current files of a save, and return the seconds for which they have not changed.

        A change after the files were complete may belong to the next save, so it counts as a new first sighting.
        """
        if len(self.first_seen_ns) > UNFINISHED_MAX:
            self.first_seen_ns = {}
            self._finished_marks = {}
            self._quiet = QuietTimes()
        if self._finished_marks.get(path, files.mark) != files.mark:
            del self._finished_marks[path]
            del self.first_seen_ns[path]
        self.first_seen_ns.setdefault(path, time.time_ns())
        return self._quiet.observe(path, files.mark, files.mtime_ns)

    def note_finished(self, path: str, files: Tree) -> None:
        self._finished_marks[path] = files.mark

    def forget(self, path: str) -> None:
        self.first_seen_ns.pop(path, None)
        self._quiet.forget(path)
        self._finished_marks.pop(path, None)


class WatchedShares:
    """Finds the shares in one watched directory, whose registration has a job."""

    def __init__(
        self, context: AgentContext, shares: Shares, registration: Registration, access: Access, probe: ReadProbe
    ) -> None:
        self._context = context
        self._shares = shares
        self._registration = registration
        self._access = access
        self._probe = probe
        terms = registration.job or {}  # `spore run` adds `resumes` and `again` to the job's fields
        self._should_resume = terms.get("resumes") is not None
        self._cause = Cause.STARTED_AGAIN.value if terms.get("again") else ""  # the first host's shares state it
        self._job = Job.parse(registration.job)
        self._watching_since_ns = time.time_ns()
        self._unshared = _UnsharedSaves()
        self._last_upload: _LastUpload | None = None

    def store_if_share(self, path: str, settings: Settings) -> bool:
        """Store a checkpoint directory as this host's share of a save, if several hosts write it and it has changed.

        Return whether the directory is in a save, and so belongs in no snapshot. An ordinary or abandoned checkpoint is
        not. Raises Deferred while the share is not ready, and OSError.
        """
        folder = Path(self._access.root, path)
        name = f"{stream_of(self._registration.series)}/{path}"
        previous = self._shares.directories.get(str(folder))
        everything = with_link_targets(folder, read_tree(folder))
        written = self._written_by_job(folder, everything)
        on_disk = Checkpoint(folder, everything)
        if not path or not (is_share(on_disk) or on_disk.has(PARTIAL)):  # PARTIAL: it lacks data of other hosts
            return False
        if not is_share(Checkpoint(folder, written)):
            return self._is_old_save(on_disk, name, written)
        if objection := self._probe.objection():  # without this host's share, the save never becomes whole
            raise Deferred(objection, 5.0)
        if self._should_resume and self._probe.observation and self._probe.observation.has_started_over:
            self._cause = Cause.NOT_RESUMED.value
        if previous is not None and previous.job != self._job.id:
            previous = None
        save = _LocalSave(path, folder, name, written, _without_logs(written), previous)
        if previous is None or previous.mark != save.files.mark:
            proof = self._require_ready(save, settings)
            if proof is None:
                return False
            try:
                self._store(save, proof, settings)
            except FileChangingError:
                raise Deferred(CHANGING, 0.2) from None
            except SporeError as error:
                raise Deferred(reason_of(error), 5.0) from None
        self._unshared.forget(path)
        return True

    def _written_by_job(self, folder: Path, tree: Tree) -> Tree:
        """Leave out what was there before the job began, such as restored files of other hosts.

        The ctime decides. A restored file has its writer's mtime, which is in the future if that host's clock was
        faster, and a file that the job has copied can have its original's old mtime. Without this filter, a share could
        mix the files of two saves.
        """
        since_ns = self._registration.job_ns

        def is_new(path: str, mtime_ns: int) -> bool:
            may_be_copy = not NAMES_A_RANK.search(name_of(path))
            if mtime_ns < since_ns and not may_be_copy:
                return False
            has_new_target = mtime_ns >= since_ns and path in tree.linked  # a symlink has the mtime of its target
            status = os.stat(folder / path, follow_symlinks=has_new_target)
            return status.st_ctime_ns >= since_ns

        return subset(tree, is_new)

    def _is_old_save(self, checkpoint: Checkpoint, name: str, written: Tree) -> bool:
        """Whether a directory in which no rank of this job has saved is in a save: it was shared here, or restored.

        Raises Deferred if the job has `written` another file into such a directory, because no save has that file.
        """
        view = self._context.core.streams
        is_known = str(checkpoint.path) in self._shares.directories or checkpoint.has(PARTIAL)
        if not is_known:
            has_whole_save = on_loop(self._context, lambda: any(save.is_whole for save in view.saves(name)))
            if not has_whole_save:
                return False
            self._remember_as_shared(checkpoint.path, Shared(name))
        for entry, mtime_ns in zip(written.listing.entries, written.mtimes_ns, strict=True):
            if entry.type == "file" and mtime_ns >= self._registration.job_ns:
                why = f"is incomplete: {entry.path!a} is new, but no rank has saved there again; move that file"
                raise Deferred(Reason(Code.CHECKPOINT_INCOMPLETE, why), 2.0)
        return True

    def _require_ready(self, save: _LocalSave, settings: Settings) -> Proof | None:
        """Return the proof that this host's files are finished. Raises Deferred until they are closed and at rest.

        Return None if they have stayed incomplete for so long that they count as abandoned.
        """
        quiet_seconds = self._unshared.observe(save.path, save.files)
        retry_seconds = min(10.0, max(0.5, quiet_seconds / 4))
        if open_file := examine(Checkpoint(save.folder, save.files), None).open_file:
            raise Deferred(Reason(Code.FILE_IN_USE, f"is incomplete: {open_file}"), retry_seconds)
        try:
            proof = proof_of(Checkpoint(save.folder, save.written), self._job)
        except IncompleteError as error:
            if quiet_seconds >= settings.incomplete_seconds:
                return None
            escaped = ascii(str(error))[1:-1]  # it may quote a file name that is not UTF-8
            raise Deferred(Reason(error.code, f"is incomplete: {escaped}"), retry_seconds) from None
        self._unshared.note_finished(save.path, save.files)  # a later change may belong to the next save
        if quiet_seconds < settings.settle_seconds:
            raise Deferred(CHANGING, settings.settle_seconds - quiet_seconds)
        return proof

    def _store(self, save: _LocalSave, proof: Proof, settings: Settings) -> None:
        """Upload this host's share of a save, and remember the directory as shared, even if the save is retired.

        A share that only extends the previous one keeps its id, and reuses its listing if that is still in memory.
        A retired save was deleted or replaced by newer ones, and accepts no share. Its directory is remembered so that
        later scans do not try the upload again. It gets no epoch (the save's id in the cluster), so that nothing waits
        for its copies. Raises Deferred if a file was added to it later.
        """
        job = self._job
        files = save.files
        is_extension = save.extends_previous()
        if is_extension and save.previous and not save.previous.epoch:
            raise Deferred(ADDED_LATE, 5.0)
        share = self._describe(save, proof, is_extension)
        last_count = save.previous.count if save.previous else 0
        count = last_count
        if not is_extension:
            view = self._context.core.streams
            count = on_loop(self._context, lambda: next_count(view, save.name, job, last_count, share))
        last = self._last_upload
        self._last_upload = None  # an upload that fails leaves its listing unusable
        listing = last.listing if last and is_extension and last.shared is save.previous else None
        epoch = job.epoch(str(count))
        shared = Shared(save.name, epoch, files.mark, count, job.id, files.mtime_ns, len(files.mtimes_ns))
        try:
            self._last_upload = _LastUpload(shared, self._upload(save, share, count, listing, settings))
        except RetiredSaveError:
            if is_extension and save.previous and not self._precedes_next_save(save, save.previous):
                self._remember_as_shared(save.folder, replace(save.previous, epoch=""))
                raise Deferred(ADDED_LATE, 5.0) from None
            shared = replace(shared, epoch="")
        self._remember_as_shared(save.folder, shared)

    def _precedes_next_save(self, save: _LocalSave, previous: Shared) -> bool:
        """Whether all files arrived before the next save of the series, so that only the agent has seen them late."""
        known = list(self._shares.directories.values())
        series_ns = [each.saved_ns for each in known if parent_of(each.name) == parent_of(save.name)]
        next_ns = min((saved_ns for saved_ns in series_ns if saved_ns > previous.saved_ns), default=0)
        folders = {(save.folder / entry.path).parent for entry in save.files.listing.entries}
        return max(save.files.mtime_ns, *(folder.stat().st_mtime_ns for folder in folders)) <= next_ns

    def _describe(self, save: _LocalSave, proof: Proof, is_extension: bool) -> Share:
        """Return a share's record, with the times by which the hosts match their shares of one save.

        The save began at the earliest sign of it since the job's start and since the previous save. The slack for that
        match follows from the interval between the two saves, which is unknown if the agent was down in between.
        With `is_extension`, files were only added to the previous share, so that share is not an earlier save.
        """
        files = save.files
        previous_ns = save.previous.saved_ns if save.previous else 0
        earliest_ns = max(self._registration.job_ns, 0 if is_extension else previous_ns + 1)
        signs_ns = [self._unshared.first_seen_ns[save.path], save.folder.lstat().st_mtime_ns, *files.mtimes_ns]
        began_ns = min((sign_ns for sign_ns in signs_ns if sign_ns >= earliest_ns), default=earliest_ns)
        saved_ms = files.mtime_ns // MILLISECOND_NS
        interval_ms = None
        if save.previous is not None and not is_extension:
            interval_ms = saved_ms - previous_ns // MILLISECOND_NS
        may_overwrite_saves = step_of(save.path) is None and not is_extension
        was_down = may_overwrite_saves and self._watching_since_ns > (previous_ns or files.mtime_ns)
        slack = slack_ms(interval_ms, was_down)
        share = Share(began_ms=began_ns // MILLISECOND_NS, saved_ms=saved_ms, slack_ms=slack, **proof._asdict())
        is_first_host = self._job.host == 0
        if is_first_host:
            # Retention keeps the saves that the trainer still has on disk.
            share = replace(share, on_disk=on_disk_text(os.listdir(save.folder.parent)))
        return share

    def _upload(
        self, save: _LocalSave, share: Share, count: int, listing: Listing | None, settings: Settings
    ) -> Listing:
        """Store a share's files and commit it, and return its listing.

        Raises FileChangingError if the files changed during the read, because they might then be of two saves.
        """
        with ShareUpload.opened(self._context, save.name, self._job, str(count), listing, self._cause) as upload:
            upload.add_directory(self._access, save.path, save.written, settings.stop)
            everything = with_link_targets(save.folder, read_tree(save.folder))
            files_after = _without_logs(self._written_by_job(save.folder, everything))
            if files_after.mark != save.files.mark:
                raise FileChangingError("it changed while it was read")
            keep_last = self._registration.keep_last or KEEP_LAST
            owners = owners_text("", self._access.private_to)
            upload.commit(replace(share, keep_last=keep_last, private_to=owners))
        return upload.listing

    def _remember_as_shared(self, folder: Path, shared: Shared) -> None:
        """Tell the agent's `Shares` that a directory is in a save, and wait until it has persisted that."""
        adding = self._shares.add(str(folder), shared, is_first_host=self._job.host == 0)
        asyncio.run_coroutine_threadsafe(adding, self._context.loop).result()


def _without_logs(tree: Tree) -> Tree:
    return subset(tree, lambda path, _: not is_log_in_checkpoint(path))
