"""Downloads the files of one multi-host save into a checkpoint directory.

Files are staged in `.spore-restore/saves/DIGEST`, where a later restore continues an interrupted one. Local files that
differ are moved aside only when all downloads are complete. A save is read by path and byte range, and has no
snapshot's index of parts, so `node.restore.staging` cannot assemble it.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

from blake3 import blake3

from node.ingest.checkpoints.formats import opened
from node.ipc.errors import CommandError
from node.restore.publication import Aside, private_folder
from node.restore.workflow import SAVES
from node.workflows.free_space import require_space
from protocol.errors import Code
from storage.portable.attributes import set_mode, set_mtime
from storage.portable.destination import append_blocks
from storage.portable.errors import FileError
from storage.portable.shares import PARTIAL, Blocks, Download, Needs, Row
from storage.portable.walk import ignore_error, walk
from storage.snapshots.entries import RESTORING, Entry


class _Match(Enum):
    """How a local path compares with a save."""

    EQUAL = auto()
    DIFFERENT = auto()
    SPARSE_COPY = auto()  # an earlier restore of this save left holes in it, so it has no data of its own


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
    is_partial = (checkpoint / PARTIAL).exists()
    local = LocalFiles()
    for path, found in walk(checkpoint, ignore_error):  # the directory may not exist yet
        is_current = path in saved and aside.is_current(_entry(save, saved[path]), found.stat(follow_symlinks=False))
        match = _Match.EQUAL if is_current else _compare_path(checkpoint / path, saved.get(path), is_partial)
        if match is _Match.EQUAL:
            local.equal.add(path)
        elif match is _Match.DIFFERENT and path != PARTIAL:
            local.different.append(path)
    return local


def _entry(save: str, file: Row) -> Entry:
    """Describe a save's file for the record of restores, which does not use the numbers of parts."""
    text = file["target"] if file["type"] == "l" else file["blake3"]
    extents = ((1, 0, file["size"]),) if file["size"] else ()
    return Entry(f"{save}/{file['path']}", 0, file["type"], 0, file["mtime_ns"], text, extents)


def _compare_path(path: Path, saved: Row | None, may_be_sparse: bool) -> _Match:
    """Compare a local path with the save's entry, if there is one. Files are compared by their hashes.

    A directory that the save lacks counts as equal, because its files are compared one by one.
    """
    status = path.lstat()
    if path.is_symlink():
        is_equal = saved is not None and saved["type"] == "l" and os.readlink(path) == saved["target"]
        return _Match.EQUAL if is_equal else _Match.DIFFERENT
    if path.is_dir():
        return _Match.EQUAL if saved is None or saved["type"] == "d" else _Match.DIFFERENT
    if saved is None or saved["type"] != "f" or saved["size"] != status.st_size:
        return _Match.DIFFERENT
    if _hash_of(path) == saved["blake3"]:
        return _Match.EQUAL
    is_unmodified_shard = path.name.endswith(".distcp") and status.st_mtime_ns == saved["mtime_ns"]
    return _Match.SPARSE_COPY if may_be_sparse and is_unmodified_shard else _Match.DIFFERENT


@dataclass(frozen=True, slots=True)
class SaveDownload:
    """Downloads `save` for one `host` into the run's `folder`. `blocks` sends a request to the agent."""

    folder: Path
    save: Row
    host: int
    blocks: Blocks

    def run(self, needs: Needs, local: LocalFiles, aside: Aside) -> None:
        """Stage the missing files, then move the differing local ones aside, and then move the staged ones in.

        In this order a failed download changes nothing in the checkpoint. Raises CommandError and OSError.
        """
        checkpoint = self.folder / self.save["path"]
        for path in local.equal & needs.sparse.keys():  # a complete local shard must not become a sparse one
            needs.whole[path] = needs.sparse.pop(path)
        staging = Path(private_folder(str(self.folder), RESTORING), SAVES, self.save["digest"])
        try:
            self._stage(needs, local.equal, staging)
            aside.move(str(Path(self.save["path"], path)) for path in local.different)
            _publish(staging, checkpoint)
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
        checkpoint = self.folder / self.save["path"]
        missing = [file for path, file in needs.whole.items() if path not in present]
        begun_sizes = _keep_only_begun_files(staging, missing)
        missing_bytes = sum(file["size"] for file in missing) - sum(begun_sizes.values())
        require_space(self.folder, missing_bytes, self.save["name"])
        from_start = []
        for file in missing:
            is_staged = file["path"] in begun_sizes and self._finish_begun_file(file, staging)
            if not is_staged:
                from_start.append(file)

        def locate_metadata(path: str) -> Path:
            return checkpoint / path if path in present else staging / path

        download = Download(self.blocks, self.save["name"], self.save["digest"], self.host)
        download.whole(from_start, staging)
        # Of other ranks' shards, this host gets only the byte ranges that it reads. The rest are holes.
        download.sparse(needs, staging, locate_metadata)
        if needs.is_partial:
            download.mark_partial(staging)

    def _finish_begun_file(self, file: Row, staging: Path) -> bool:
        """Download the rest of a file that an earlier restore has begun, and return whether its hash is then right.

        Otherwise the file is deleted, so that it can be downloaded from its start.
        """
        path = staging / file["path"]
        held_bytes = path.stat().st_size
        if held_bytes < file["size"]:
            set_mode(path, 0o600)
            rest = (file["path"], held_bytes, file["size"] - held_bytes)
            request = {"name": self.save["name"], "version": self.save["digest"], "ranges": [rest]}
            try:
                with path.open("r+b") as output:
                    output.seek(held_bytes)
                    append_blocks(output, self.blocks("read", request), held_bytes, sync=False)
            except CommandError as error:
                if error.code is not Code.INVALID_REQUEST:  # another host may have a shorter file at this path
                    raise
        if _hash_of(path) != file["blake3"]:
            path.unlink()
            return False
        set_mode(path, file["mode"] & 0o777 | 0o400)
        set_mtime(path, file["mtime_ns"])
        return True


def discard_save_downloads(folder: Path, keep: Collection[str] = ()) -> None:
    """Delete the interrupted downloads in a run's directory, except for those of the saves with these digests.

    They are kept so that a later restore can continue them. Once another save or none is chosen, they only waste disk
    space.
    """
    top = folder / RESTORING / SAVES
    if not top.is_dir():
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
        top.parent.rmdir()


def _keep_only_begun_files(staging: Path, wanted: Sequence[Row]) -> dict[str, int]:
    """Empty the staging directory, except for the wanted files that an earlier restore has begun to download.

    Returns their sizes by path, so that the caller requests only the rest.
    """
    earlier = staging.parent.resolve() / "earlier"
    shutil.rmtree(earlier, ignore_errors=True)
    with suppress(FileNotFoundError):
        staging.rename(earlier)
    staging.mkdir(0o700, parents=True)
    sizes = {}
    for file in wanted:
        path = file["path"]
        candidates = (earlier / path, earlier / f"{PARTIAL}.tmp" / path)  # `Download.whole` extracts into the second
        begun = next((each for each in candidates if _may_be_beginning_of(each, file)), None)
        if begun is not None:
            sizes[path] = begun.stat().st_size
            (staging / path).parent.mkdir(parents=True, exist_ok=True)
            begun.rename(staging / path)
    shutil.rmtree(earlier, ignore_errors=True)
    return sizes


def _may_be_beginning_of(path: Path, saved: Row) -> bool:
    """Whether a download may append to a staged path: it is a regular file that is not longer than the saved one."""
    if saved["type"] != "f" or not path.is_file():
        return False
    if path.resolve() != path:  # a symlink could lead the writes out of staging
        return False
    return bool(path.stat().st_size <= saved["size"])


def _hash_of(path: Path) -> str:
    """Return the BLAKE3 hash of a file's content, in the form in which a save lists it."""
    hasher = blake3()
    with opened(path) as file:
        while block := file.read(1 << 20):
            hasher.update(block)
    return hasher.hexdigest()


def _publish(staging: Path, checkpoint: Path) -> None:
    """Move staged files into a checkpoint. Nothing is synced, because every start verifies the files again.

    The marker of a partial checkpoint is added first and removed last, so that a directory with holes always has it.
    """
    checkpoint.mkdir(parents=True, exist_ok=True)
    is_partial = (staging / PARTIAL).exists()
    if is_partial:
        os.replace(staging / PARTIAL, checkpoint / PARTIAL)
    for path, entry in list(walk(staging)):  # each directory comes before its contents
        if entry.is_dir(follow_symlinks=False):
            (checkpoint / path).mkdir(exist_ok=True)
        else:
            os.replace(staging / path, checkpoint / path)
    if not is_partial:
        (checkpoint / PARTIAL).unlink(missing_ok=True)
