"""The process that brings one input's version into its directory. `inputs` starts it, and reads its result as JSON.

Local files that the version lacks stay, unless an earlier version brought them. Those and all files that differ from
the version are moved to the private directory.
"""

import fcntl
import filecmp
import json
import os
import re
import signal
import socket
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path

from node.base.ipc.client import ask
from node.base.ipc.errors import CommandError
from node.capture.watch.input_files import InputFiles
from node.commands.restore import LocalPolicy, SnapshotChoice, restore
from node.commands.restore.artifacts import save_snapshot
from node.commands.restore.progress import RestoreProgress
from node.commands.restore.publication import Aside, is_real_folder, private_folder, remove_path, writable
from node.commands.restore.refresh import Refresh
from node.commands.restore.selection import Selection
from node.commands.workflows.get.download import fetch
from node.run.messages import say
from node.run.progress import showing
from node.run.restoring.tidying import tidy_top_level
from node.saves.attempts import files_in
from node.saves.checkpoints import NEVER_FINISHED
from protocol.errors import Code, code_of
from protocol.streams.summary import short_name
from storage.portable.file_locks import try_lock
from storage.snapshots.entries import ASIDE, RESTORING
from storage.snapshots.listing import Listing, joined

RETRY_SECONDS = 0.5
ABANDONED_SECONDS = 600.0  # a download that was written to since may belong to another host on a shared disk
_UNFINISHED = re.compile(rf".*?{NEVER_FINISHED}(?=/|$)")
UNREACHABLE = (Code.UNAVAILABLE, Code.HOLDERS_DOWN, Code.BUCKET_UNAVAILABLE)


@dataclass(slots=True)
class _Request:
    """The input to restore. `spared` has the absolute paths that belong to the run, to other inputs or to the agent."""

    name: str
    type: str
    version: str
    digest: str
    data: Path
    folder: str
    spared: list[str]
    state: str
    lock: int
    wait_seconds: float
    notes: list[str] = field(default_factory=list)

    def is_spared(self, path: str, is_folder: bool) -> bool:
        """Whether the input's entry would replace a spared path, or a directory or symlink that leads to one.

        Such an entry is skipped, so that an input never displaces the run's checkpoints, another input or the agent's
        data.
        """
        local = os.path.join(self.folder, path)
        if local in self.spared or (not is_folder and self._leads_to_spared(local)):
            return True
        if not os.path.islink(local):
            return False
        target = os.path.realpath(local)
        return target in self.spared or (is_folder and self._leads_to_spared(target))

    def _leads_to_spared(self, folder: str) -> bool:
        """Whether a spared path is below this one, so that replacing it would displace that path too."""
        return any(each.startswith(f"{folder}/") for each in self.spared)


def main() -> None:
    """Restore the input that the argument describes, and print the notes or the error as JSON.

    This is a process of its own so that a preemption can end the download at once. `Inputs` reads the JSON, and starts
    the command only if there is no error.
    """
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    order = json.loads(sys.argv[1])
    request = _Request(**order | {"data": Path(order["data"])})
    try:
        _provide_input(request)
    except CommandError as error:
        print(json.dumps({"error": str(error), "code": error.code}))
    except OSError as error:
        print(json.dumps({"error": f"{error.filename or request.folder}: {error.strerror}", "code": code_of(error)}))
    else:
        print(json.dumps({"notes": request.notes}))


def _provide_input(request: _Request) -> None:
    """Put the version in place unless it is there, and leave the lock shared for as long as the parent process runs.

    While another run holds the lock, its command may be reading the files, so nothing is changed. That raises
    CommandError if the directory has another version.
    """
    version = f"{request.version} {request.name}"
    if try_lock(request.lock):
        files = InputFiles(Path(request.state), request.folder)
        if not files.are_intact(version):
            _update_to_version(request, files, version)
        _tidy(request, files)
    fcntl.flock(request.lock, fcntl.LOCK_SH)
    if InputFiles(Path(request.state), request.folder).version != version:
        message = f"another run uses {request.folder} for another version; wait for it, or name another directory"
        raise CommandError(message, code=Code.CONFLICT)


def _update_to_version(request: _Request, files: InputFiles, version: str) -> None:
    """Download a version, remove the files that only earlier versions had, and record the result.

    The command would otherwise read a mix of two versions. The record lets the next attempt skip the download.
    """
    aside = Aside(request.folder)
    paths = _download_with_retries(request, files, aside)
    outdated = [path for path in files.left_over(paths) if not request.is_spared(path, is_folder=False)]
    if request.type == "watch":
        aside = Refresh(request.folder, request.data)
    aside.move(outdated)
    files.digest = "" if request.type == "watch" else request.digest
    files.finish(version, paths)


def _tidy(request: _Request, files: InputFiles) -> None:
    """Move the set-aside files and the version's unfinished checkpoints out of the directory."""
    folder = Path(request.folder)
    unfinished = {path: match[0] for path in files.paths if (match := _UNFINISHED.match(path))}
    if unfinished and request.type != "file":
        Aside(request.folder).move(unfinished.values())
        files.finish(files.version, [path for path in files.paths if path not in unfinished])
    for work in folder.glob(f"{RESTORING}-{'[0-9a-f]' * 8}"):
        with suppress(OSError):
            _discard_if_abandoned(str(work))
    tidy_top_level(folder, request.data, list(map(Path, request.spared)), request.notes.append)


def _discard_if_abandoned(work: str) -> None:
    """Delete the interrupted download of another node, such as an earlier container with the same volume."""
    statuses = [os.lstat(work), *files_in(work).values()]
    if time.time() - max(status.st_ctime for status in statuses) > ABANDONED_SECONDS:
        remove_path(work)


def _download_with_retries(request: _Request, files: InputFiles, aside: Aside) -> list[str]:
    """Download the input, and return the paths of its files.

    The command cannot start without its input, so a temporary failure should not end the attempt. Unreachable holders
    are retried until a timeout without progress. Another host's restore to a shared disk is awaited without one.
    """
    progress = RestoreProgress(request.wait_seconds, say)
    since = 0.0
    kept_bytes = -1  # the first failure starts the timeout
    is_watch = request.type == "watch"
    while True:
        try:
            if is_watch:
                return _restore_watch(request, files, progress)
            return _fetch_artifact(request, files, aside, progress)
        except CommandError as error:
            if (found_bytes := _kept_bytes(request)) > kept_bytes:  # the download of one file reports no progress
                kept_bytes = found_bytes
                since = time.monotonic()
            is_other_host_restoring = is_watch and error.code is Code.CONFLICT
            may_become_reachable = error.code in UNREACHABLE and not progress.is_overdue(since)
            if not (is_other_host_restoring or may_become_reachable):
                raise
        time.sleep(RETRY_SECONDS)


def _work_name(request: _Request) -> str:
    """Name the directory of an artifact's download, so that a later attempt on this node finds it again."""
    unique = sha256(os.fsencode(f"{socket.gethostname()} {request.state}")).hexdigest()[:8]
    return f"{RESTORING}-{unique}"


def _kept_bytes(request: _Request) -> int:
    """Return the size of the files from which an artifact's download continues."""
    with suppress(OSError):
        return sum(status.st_size for status in files_in(f"{request.folder}/{_work_name(request)}").values())
    return 0


class _Unspared(Selection):
    """Selects all of a snapshot but the spared paths, and notes its files."""

    def __init__(self, request: _Request, files: InputFiles) -> None:
        super().__init__(())
        self._request = request
        self._files = files
        self.paths: list[str] = []

    def narrow(self, listing: Listing, name: str, must_match: bool = True) -> set[str]:
        """Remove the spared paths from a listing, and record the remaining files before the restore creates them.

        The restore then leaves the run's own files alone. If it is interrupted, a later version still knows which files
        this one may have left.
        """
        for entry in list(listing.below()):
            if listing.get(entry.path) and self._request.is_spared(entry.path, entry.type == "d"):
                listing.remove(entry.path)
        self.paths = [entry.path for entry in listing.below() if entry.type != "d"]
        self._files.begin(self.paths)
        return set()


def _restore_watch(request: _Request, files: InputFiles, progress: RestoreProgress) -> list[str]:
    """Restore an input that is a snapshot, and return the paths of its files. Local files that it lacks stay.

    Its directory may also hold the run's own files or another input, and those paths are spared. The caller records the
    returned paths, so that a later version can move away the files that it no longer has.
    """
    only = _Unspared(request, files)
    folder = Path(request.folder)
    choice = SnapshotChoice(snapshot=request.version)
    policy = LocalPolicy(keep_extra=True, records=request.data)
    warn = request.notes.append
    with showing(f"restoring the input {short_name(request.name)}", progress.position):
        restore(request.data, request.name, folder, choice, policy, only=only, warn=warn, progress=progress)
    return only.paths


def _fetch_artifact(request: _Request, files: InputFiles, aside: Aside, progress: RestoreProgress) -> list[str]:
    """Download an input that is a file or a directory artifact, move it into place, and return its files' paths."""
    work = private_folder(request.folder, _work_name(request))
    base_name = request.name.rpartition("/")[2]
    download = f"{work}/{base_name}"
    remove_path(download)
    save = partial(save_snapshot, progress=progress)
    fetch({"name": request.name, "version": request.digest}, download, request.data, save)
    if request.type == "file":
        staged = work
        paths = [base_name]
    else:
        staged = download
        paths = list(_unspared_files(request, staged, ""))
        with suppress(CommandError):  # the command can run without this record
            answer = ask(request.data, "place", path=request.folder)
            if "warning" in answer:
                request.notes.append(answer["warning"])
    # Record the paths first, so that a later version removes these files even if the move is interrupted.
    files.begin(paths)
    _move_into_place(request, staged, "", aside)
    remove_path(work)
    return paths


def _unspared_files(request: _Request, staged: str, folder: str) -> Iterator[str]:
    """Yield the downloaded files below `folder` that will be moved into place, which excludes the spared paths.

    They are recorded as the input's files, so that a later version moves away only what this input has brought.
    """
    for name in os.listdir(f"{staged}/{folder}"):
        path = joined(folder, name)
        is_folder = is_real_folder(f"{staged}/{path}")
        if request.is_spared(path, is_folder):
            continue
        if is_folder:
            yield from _unspared_files(request, staged, path)
        else:
            yield path


def _move_into_place(request: _Request, staged: str, folder: str, aside: Aside) -> None:
    """Merge a downloaded directory into the input's. Equal local files stay, and differing ones are moved aside.

    The directory is not replaced as a whole, because it may also hold the user's files, the run's directory or another
    input.
    """
    with writable(f"{staged}/{folder}"), writable(f"{request.folder}/{folder}"):
        for name in os.listdir(f"{staged}/{folder}"):
            path = joined(folder, name)
            source = f"{staged}/{path}"
            target = f"{request.folder}/{path}"
            if name in (ASIDE, RESTORING) or request.is_spared(path, is_real_folder(source)):
                continue
            if is_real_folder(source) and is_real_folder(target):
                _move_into_place(request, staged, path, aside)
            elif not _are_equal_files(source, target):
                aside.move([path])
                with writable(source, target):
                    os.rename(source, target)


def _are_equal_files(source: str, target: str) -> bool:
    """Whether two paths are regular files with the same mode and content, so that one need not replace the other."""
    mode = os.lstat(source).st_mode
    has_same_mode = os.path.lexists(target) and os.lstat(target).st_mode == mode
    return stat.S_ISREG(mode) and has_same_mode and filecmp.cmp(source, target, shallow=False)
