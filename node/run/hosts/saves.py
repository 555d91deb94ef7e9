"""Lists the saves of a multi-host run, and makes a host's directory resume from those of one step.

A save is one checkpoint directory that several hosts wrote. Each host's files in it are that host's share.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from blake3 import blake3

from node.base.ipc.client import Client, ask
from node.base.ipc.errors import CommandError
from node.commands.restore.progress import RestoreProgress
from node.commands.restore.publication import Aside
from node.commands.restore.selection import Selection
from node.run.hosts.save_download import SaveDownload, compare_with_save, discard_save_downloads
from node.run.hosts.save_steps import is_restorable
from node.run.hosts.trackers import later_than, point_trackers
from node.saves.checkpoints import checkpoints_in
from node.saves.formats import DamagedError, read_trainer_state
from node.saves.names import is_log
from node.saves.proofs import NAMES_A_RANK
from protocol.errors import Code
from storage import presence
from storage.portable.shares import PARTIAL, Row, clashes, needs_of
from storage.portable.walk import files_below, ignore_error
from storage.snapshots.entries import HOLE
from storage.snapshots.listing import Listing


@dataclass(frozen=True, slots=True)
class Recipient:
    """The host for which a save is restored. By default it is the only one, and gets the files of all ranks."""

    host: int = 0
    only_own_ranks: bool = False  # it runs the ranks that this host number had, so it needs only their files
    may_take_host_files: bool = False  # where hosts saved different files at one path, it may use this number's


@dataclass(frozen=True, slots=True)
class Saves:
    """The saves of the run `name`, and its directory on this host. Methods raise SporeError and OSError."""

    directory: Path
    name: str
    folder: Path
    progress: RestoreProgress = field(default_factory=RestoreProgress)

    def rows(self) -> list[Row]:
        """List the saves, newest first, each with its `path` in the directory and an `id` that fits into a note.

        The first host chooses among them, and names its choice to the other hosts by those ids. A note is the small
        record through which the hosts talk.
        """
        prefix = f"watch/{self.name}/"
        rows = []
        for row in ask(self.directory, "saves", name=prefix):
            identity = f"{row['name']} {row['save']} {row['digest']}"
            short_id = blake3(os.fsencode(identity)).hexdigest(8)
            rows.append(row | {"path": row["name"][len(prefix) :], "id": short_id})
        return rows

    def restore_step(self, saves: Sequence[Row], recipient: Recipient, aside: Aside) -> None:
        """Download the saves of one step, and make them the ones that the trainer finds newest.

        A trainer resumes from its highest step, or from the one that a tracker file such as `latest` names. Later
        checkpoints are therefore moved aside, and the trackers are rewritten.
        """
        needed = list(saves)
        if (best := self._earlier_best_model(saves[0])) is not None:
            needed.append(best)
        discard_save_downloads(self.folder, keep={save["digest"] for save in needed})
        for save in saves:
            self._restore_save(save, recipient, aside)
        # Ask again, because the file that names the best model may have arrived only now.
        if (best := self._earlier_best_model(saves[0])) is not None:
            self._restore_save(best, Recipient(recipient.host, recipient.only_own_ranks, True), aside)
        for save in saves:
            aside.move(later_than(self.folder, save["path"]))
            point_trackers(self.folder, save["path"])

    def _earlier_best_model(self, save: Row) -> Row | None:
        """Return the other save that the local copy of `save` names as the best, if that one can be restored.

        The Hugging Face Trainer loads its best model when the training ends, so a host needs that save too.
        """
        with suppress(DamagedError, ValueError, TypeError, KeyError):
            state = read_trainer_state(self.folder / save["path"] / "trainer_state.json")
            best_name = Path(state["best_model_checkpoint"]).name
            best_path = str(Path(save["path"]).with_name(best_name))
            if best_path == save["path"]:
                return None
            for row in self.rows():
                if row["path"] == best_path and is_restorable(row):
                    return row
        return None

    def _restore_save(self, save: Row, recipient: Recipient, aside: Aside) -> None:
        """Download what a host needs of one save. Raises CommandError rather than give it another host's state.

        Hosts may save different files at one path. If the ranks have changed, the trainer could load the wrong one
        without any error.
        """
        files = self._files_of(save)
        if not recipient.may_take_host_files and (ambiguous := clashes(files)):
            raise CommandError(
                f"each host of {self.name} saved its own {save['path']}/{ambiguous[0]}, and it is not known which one "
                f"belongs here; start {save['hosts']} hosts with fixed node ranks, or pass --force",
                code=Code.CONFLICT,
            )
        needs = needs_of(files, recipient.host, recipient.only_own_ranks)
        local = compare_with_save(self.folder, save["path"], files, needs, aside)
        SaveDownload(self.directory, self.folder, save, recipient.host, self._blocks, self.progress).run(
            needs, local, aside
        )

    def is_copied_in(self, save: Row, listing: Listing) -> bool:
        """Whether each file that a snapshot has at a save's path is one of the save's, apart from logs.

        Such a snapshot has only stored a restored copy of the save, and no new checkpoint under the same name. It must
        therefore not count as progress that supersedes the save. A snapshot's hash leaves out holes, so a sparse file
        is compared by its size and mtime, which a restore preserves.
        """
        saved: set[tuple[str, object]] = set()
        for file in self._files_of(save):
            path = f"{save['path']}/{file['path']}"
            saved |= {(path, file["blake3"]), (path, (file["size"], file["mtime_ns"]))}
        for entry in listing.below(save["path"]):
            is_state = entry.type == "f" and not is_log(entry.path)
            is_sparse = HOLE in (number for number, _, _ in entry.extents)
            identity = (entry.size, entry.mtime_ns) if is_sparse else entry.text
            if is_state and (entry.path, identity) not in saved:
                return False
        return True

    def selected_files(self, save: Row, only: Selection) -> list[Row]:
        """Return the files of a save that `spore restore --only` selects, whichever host wrote them."""
        all_files = needs_of(self._files_of(save), 0, same_ranks=False).whole
        return [file for path, file in all_files.items() if only.has(f"{save['path']}/{path}")]

    def restore_files(self, save: Row, files: Sequence[Row], aside: Aside) -> None:
        """Download some files of a save. Of the other local paths, only those that are in their way are moved aside.

        This serves `spore restore --only`, which must leave the unselected files of a checkpoint as they are.
        """
        checkpoint = self.folder / save["path"]
        needs = needs_of(files, 0, same_ranks=False)
        needs.is_partial = presence.exists(checkpoint / PARTIAL)  # a few more files do not complete it
        local = compare_with_save(self.folder, save["path"], files, needs, aside)
        affected = set(needs.whole)
        for path in needs.whole:
            affected.update(str(parent) for parent in Path(path).parents)
        local.different = [path for path in local.different if path in affected]
        SaveDownload(self.directory, self.folder, save, 0, self._blocks, self.progress).run(needs, local, aside)

    def _files_of(self, save: Row) -> list[Row]:
        """List every host's files of a whole save."""
        request = partial(ask, self.directory, "save_files", name=save["name"], version=save["digest"])
        return list(self.progress.patiently(request))

    def _blocks(self, request: str, arguments: dict[str, Any]) -> Iterator[memoryview]:
        """Send a request to the agent, and yield the bytes that follow its response."""
        with Client(self.directory) as client:
            client.ask(request, **arguments)
            yield from client.blocks()


def shares_in(folder: Path, globs: Sequence[str]) -> list[str]:
    """Return the local checkpoints that are only this host's share of a save, because they have files of ranks."""
    return [found.path for found in checkpoints_in(folder, globs) if _has_file_of_a_rank(folder / found.path)]


def _has_file_of_a_rank(checkpoint: Path) -> bool:
    """Whether any file below a directory is named for one rank, which means that other ranks wrote other files."""
    return any(NAMES_A_RANK.search(os.path.basename(path)) for path in files_below(checkpoint, ignore_error))
