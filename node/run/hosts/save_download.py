"""Downloads the files of one multi-host save into a checkpoint directory.

Files are staged in `.spore-restore/saves/DIGEST`, where a later restore continues an interrupted one. Local files that
differ are moved aside only when all downloads are complete.
"""

import os
import shutil
import stat
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from node.base.ipc.errors import CommandError
from node.commands.restore.damage import drop_collisions
from node.commands.restore.plan import is_same
from node.commands.restore.progress import RestoreProgress
from node.commands.restore.publication import Aside, private_folder
from node.commands.restore.shares import listing_of_shares
from node.commands.restore.source import Source
from node.commands.restore.staging import Staging
from node.commands.restore.workflow import SAVES
from protocol.errors import Code
from storage import presence
from storage.checkouts import remove_hidden
from storage.portable.errors import FileError
from storage.portable.shares import PARTIAL, Blocks, Download, Needs, Row
from storage.portable.walk import ignore_error, walk
from storage.snapshots.entries import RESTORING, Entry


@dataclass(slots=True)
class LocalFiles:
    """The paths that a checkpoint directory has already. Sparse copies are in neither group, and are overwritten."""

    equal: set[str] = field(default_factory=set)  # these need no download
    different: list[str] = field(default_factory=list)  # these must be moved aside


def compare_with_save(folder: Path, save: str, files: Sequence[Row], needs: Needs, aside: Aside) -> LocalFiles:
    """Sort the local paths in a checkpoint directory by whether they equal the save's. Raises OSError.

    Equal files need no download. Different ones must be moved aside, so that the trainer loads only this save.
    """
    aside.move_links_to(save)
    checkpoint = folder / save
    saved = {row["path"]: row for row in files}
    saved |= needs.whole  # if hosts saved different files at one path, this host needs these
    is_partial = presence.exists(checkpoint / PARTIAL)
    local = LocalFiles()
    for path, found in walk(checkpoint, ignore_error):  # the directory may not exist yet
        status = found.stat(follow_symlinks=False)
        entry = _entry(save, saved[path]) if path in saved else None
        if _is_equal(entry, status, found.path, aside):
            local.equal.add(path)
        elif path != PARTIAL and not (is_partial and _is_unmodified_shard(entry, status)):
            local.different.append(path)
    return local


def _entry(save: str, file: Row) -> Entry:
    """Describe a save's file for comparisons and for the record of restores, which do not use the numbers of parts."""
    text = file["target"] if file["type"] == "l" else file["blake3"]
    extents = ((1, 0, file["size"]),) if file["size"] else ()
    return Entry(f"{save}/{file['path']}", 0, file["type"], 0, file["mtime_ns"], text, extents)


def _is_equal(saved: Entry | None, status: os.stat_result, path: str, aside: Aside) -> bool:
    """Compare a local path with the save's entry, if there is one.

    A directory that the save lacks counts as equal, because its files are compared one by one.
    """
    if stat.S_ISDIR(status.st_mode):
        return saved is None or saved.type == "d"
    return saved is not None and (aside.is_current(saved, status) or is_same(saved, status, path))


def _is_unmodified_shard(saved: Entry | None, status: os.stat_result) -> bool:
    """Whether a file is a shard as a restore has written it. It may have holes, but has no data of its own."""
    if saved is None or saved.type != "f" or not stat.S_ISREG(status.st_mode):
        return False
    return saved.path.endswith(".distcp") and (status.st_size, status.st_mtime_ns) == (saved.size, saved.mtime_ns)


@dataclass(frozen=True, slots=True)
class SaveDownload:
    """Downloads `save` for one `host` into the run's `folder`. `blocks` sends a request to the agent."""

    directory: Path  # the agent's data directory
    folder: Path
    save: Row
    host: int
    blocks: Blocks
    progress: RestoreProgress = field(default_factory=RestoreProgress)

    def run(self, needs: Needs, local: LocalFiles, aside: Aside) -> None:
        """Stage the missing files, then move the differing local ones aside, and then move the staged ones in.

        In this order a failed download changes nothing in the checkpoint. Raises SporeError and OSError.
        """
        checkpoint = self.folder / self.save["path"]
        for path in local.equal & needs.sparse.keys():  # a complete local shard must not become a sparse one
            needs.whole[path] = needs.sparse.pop(path)
        staging = Path(private_folder(str(self.folder), RESTORING), SAVES, self.save["digest"])
        try:
            self._stage(needs, local.equal, staging)
            aside.move(str(Path(self.save["path"], path)) for path in local.different)
            _publish(staging / self.save["path"], checkpoint)
        except FileError as error:
            raise CommandError(f"{self.save['name']}: {error}", code=Code.DATA_DAMAGED) from error
        top = self.save["path"]
        entries = [_entry(top, file) for file in needs.whole.values()]
        written = [f"{top}/{path}" for path in needs.whole if path not in local.equal]
        aside.note([Entry(top, 0, "d", 0, 0), *entries], [top, *written], top)
        shutil.rmtree(staging, ignore_errors=True)
        _remove_with_parent_if_empty(staging.parent)

    def _stage(self, needs: Needs, present: set[str], staging: Path) -> None:
        """Download into `staging` the needed files that are not `present` in the checkpoint, if the disk has space.

        The checkpoint stays untouched until all files have arrived. Files that an interrupted restore has begun are
        continued, so that their bytes are not downloaded twice.
        """
        checkpoint: Path = self.folder / self.save["path"]
        missing = [file for path, file in needs.whole.items() if path not in present]
        staged: Path = staging / self.save["path"]
        download = Download(self.blocks, self.save["name"], self.save["digest"], self.host)
        if missing:
            self._assemble(missing, staging)
        else:
            shutil.rmtree(staging, ignore_errors=True)
            staged.mkdir(parents=True)

        def locate_metadata(path: str) -> Path:
            return checkpoint / path if path in present else staged / path

        # Of other ranks' shards, this host gets only the byte ranges that it reads. The rest are holes.
        def download_sparse() -> None:
            for path in needs.sparse:
                (staged / path).unlink(missing_ok=True)  # an outage has interrupted it
            download.sparse(needs, staged, locate_metadata)

        self.progress.patiently(download_sparse)
        if needs.is_partial:
            download.mark_partial(staged)

    def _assemble(self, files: Sequence[Row], staging: Path) -> None:
        """Stage whole files from the parts of the hosts' shares, below the save's path."""
        wanted = {(file["path"], file["blake3"] or file["target"], file["mtime_ns"]) for file in files}

        def is_wanted(entry: Entry) -> bool:
            return (entry.path, entry.text, entry.mtime_ns) in wanted

        shares = self.save["shares"]
        source = Source(self.directory, self.save["name"], shares[0], has_ranges=True, progress=self.progress)
        listing = listing_of_shares(source, shares, self.save["path"], is_wanted)
        drop_collisions(f"{self.folder}/{RESTORING}", source, listing)
        staging.parent.mkdir(exist_ok=True)
        allowed = staging.parent.stat().st_mode  # the mode of a new directory shows the umask
        entries = [entry._replace(mode=(entry.mode | 0o400) & allowed) for entry in listing.below()]
        Staging(str(staging), source, listing.index).fill(entries)


def discard_save_downloads(folder: Path, keep: Collection[str] = ()) -> None:
    """Delete the interrupted downloads in a run's directory, except for those of the saves with these digests.

    They are kept so that a later restore can continue them. Once another save or none is chosen, they only waste disk
    space.
    """
    top = folder / RESTORING / SAVES
    if not presence.is_dir(top):
        return
    private_folder(str(folder), RESTORING)  # raises if another user has prepared it
    for digest in os.listdir(top):
        if digest not in keep:
            shutil.rmtree(top / digest, ignore_errors=True)
    _remove_with_parent_if_empty(top)


def _remove_with_parent_if_empty(top: Path) -> None:
    """Remove `.spore-restore/saves` and then `.spore-restore`, unless another download still has files there."""
    with suppress(OSError):
        top.rmdir()
        remove_hidden(top.parent)


def _publish(staging: Path, checkpoint: Path) -> None:
    """Move staged files into a checkpoint. The renames are not synced, because every start verifies the files.

    The marker of a partial checkpoint is added first and removed last, so that a directory with holes always has it.
    """
    checkpoint.mkdir(parents=True, exist_ok=True)
    is_partial = presence.exists(staging / PARTIAL)
    if is_partial:
        os.replace(staging / PARTIAL, checkpoint / PARTIAL)
    for path, entry in list(walk(staging)):  # each directory comes before its contents
        if entry.is_dir(follow_symlinks=False):
            (checkpoint / path).mkdir(exist_ok=True)
        else:
            os.replace(staging / path, checkpoint / path)
    if not is_partial:
        (checkpoint / PARTIAL).unlink(missing_ok=True)
