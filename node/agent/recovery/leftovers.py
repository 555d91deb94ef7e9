"""At the start, removes the private files that a crash has left without a location, and reports all other such files.

A file is a leftover only if this manifest has handled it. Either its journal has the file's removal, so the crash came
just before the unlink, or only `DIR/arrivals` names it, so it came just before the commit. Any other file may be the
last copy. In particular, a root that was rolled back lists retired saves, and lacks those that replaced them.

A removal is synced to the journal before its commit, or to `DIR/departures` while the root's disk fails or hangs.
The removals in the intact journal of a lost manifest count too. Its arrivals do not: it may have committed them.
"""

import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from node.agent.recovery.copied_root import RootHashing, holdings_of
from node.base.host.atomic_files import fsync_folder
from node.reader.catalog import read_journal
from protocol import shell
from protocol.clock import HybridClock
from protocol.effects import Report
from protocol.names import OWN_FOLDER, PRIVATE_FOLDERS, is_folder_path, is_held, private_facts
from protocol.values import Batch, Digest, Place, Rows
from storage.archive.tree import read_tree
from storage.blobstore.safe_paths import place_of, signature_of
from storage.blobstore.trash import Dropped
from storage.manifest.manifest import ManifestFailedError
from storage.portable.walk import ignore_error, walk

if TYPE_CHECKING:
    from node.context.context import AgentContext

ARRIVALS = "arrivals"
DEPARTURES = "departures"
NOTE_BYTES_MAX = 1 << 20  # 12,000 paths; only those of the last seconds matter


def append_note(note: Path, paths: Collection[str], is_durable: bool) -> None:
    """Append paths to a note in the data directory. Blocks. A path that is lost only keeps its file."""
    with suppress(OSError), open(note, "a", opener=partial(os.open, mode=0o600)) as file:
        size_bytes = file.tell()
        if size_bytes > NOTE_BYTES_MAX:
            file.truncate(0)
        file.write("".join(f"{path}\n" for path in paths))
        file.flush()
        if is_durable:
            os.fdatasync(file.fileno())
        if not size_bytes:
            fsync_folder(note.parent)


def remove_note(note: Path) -> None:
    with suppress(OSError):
        note.unlink()


def _read_note(note: Path) -> list[str]:
    with suppress(OSError):
        return note.read_text(errors="replace").splitlines()
    return []


class Leftovers:
    """The synchronous methods block."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._arrivals = context.directory / ARRIVALS
        self._departures = context.directory / DEPARTURES

    def note_arrival(self, paths: Collection[str], is_durable: bool) -> None:
        """Note private files whose locations are not committed yet."""
        append_note(self._arrivals, paths, is_durable)

    def resolve(self, journals: Collection[str], imported: Collection[str], logged: Collection[str]) -> list[Place]:
        """Remove the leftovers, except those that a record needs. Return their unverified locations.

        This manifest wrote `journals`, and `imported` are this node's others. `logged` are the paths in the WAL.
        """
        context = self._context
        unplaced = {path: digest for path, digest in self._unplaced() if path not in logged}
        handled = self._handled(journals, imported) if unplaced else ()
        unknown = 0
        needed = []
        for path, digest in unplaced.items():
            records = context.manifest.thread_catalog.sharers(digest)
            is_recorded = bool(records)
            if is_recorded and not context.blobstore.trees.places.of(digest):
                if path in handled and not is_held(path):
                    needed.append(Place(path, digest, 0, 0, records[0].size, 0, private=True))
                continue  # the inventory records the others
            if path in handled:
                with suppress(OSError):
                    context.blobstore.unlink(
                        [self._place(path, digest)], [] if is_recorded else [Dropped.unnamed(digest)]
                    )
            elif not (is_recorded or is_held(path)):
                unknown += 1
        remove_note(self._arrivals)
        remove_note(self._departures)
        if unknown:
            adopt = shell.command("spore", "adopt", context.store.root)
            message = (
                f"the root has {unknown} stored files that the manifest does not know; they are kept, and "
                f"`{adopt}` imports their snapshots"
            )
            context.report_from_thread(Report("warning", "root_not_imported", message))
        return needed

    async def record(self, needed: list[Place], hashing: RootHashing) -> None:
        """Commit the intact ones before the core starts. It may retire their records, and would leave the files."""
        context = self._context
        places = await context.in_thread(hashing.intact_among, context.blobstore.trees, needed)
        if not places:
            return
        seq = HybridClock(context.manifest.last_hlc()).stamp(context.now_ms())
        holdings = holdings_of(context, places, seq)
        with suppress(OSError, ManifestFailedError):  # an agent must start on a full disk; the inventory tries again
            for folder in {(context.store.root / place.path).parent for place in places}:
                await context.in_thread(context.blobstore.trees.files.fsync_dir, folder)
            await context.manifest.apply([Batch(Rows(holdings=holdings), places)])

    def _unplaced(self) -> Iterator[tuple[str, Digest]]:
        """Yield this node's private files that have no location."""
        store = self._context.store
        owners = (store.node,) if store.shared else (store.node, "")
        for folder in PRIVATE_FOLDERS:
            placed = self._context.manifest.thread_catalog.placed_in(folder)
            for name, entry in walk(store.root / folder, ignore_error, enters=lambda _: False):
                if name in placed:
                    continue
                facts = private_facts(name)
                path = f"{folder}/{name}" + "/" * entry.is_dir(follow_symlinks=False)
                if facts and facts[1] in owners and not self._context.blobstore.place_at(path):
                    yield path, facts[0]

    def _handled(self, journals: Collection[str], imported: Collection[str]) -> set[object]:
        paths: set[object] = set()
        listed: set[str] = set()
        ends = {name: read_journal(self._context.store.root, name, only_end=True)[0].last_hlc for name in journals}
        is_ordered = len({*ends.values()} - {0}) == len(ends)
        for name in (*sorted(ends, key=ends.__getitem__), *imported):
            journal, _ = read_journal(self._context.store.root, name, only=f"{OWN_FOLDER}/".encode())
            if journal.has_lost_lines:
                return set()  # a lost line may list any file
            paths.update(journal.serials)
            leaving = journal.leaving if name in journals else {}
            if is_ordered:  # an earlier journal remains until its successor is whole
                listed.difference_update(leaving)
            listed.update(path for path in journal.files if leaving.get(path, 0) <= journal.serials[path])
        if journals:
            paths.update(_read_note(self._arrivals))
            listed.difference_update(_read_note(self._departures))
        return paths - listed

    def _place(self, path: str, digest: Digest) -> Place:
        file = self._context.store.root / path
        if is_folder_path(path):
            return self._context.blobstore.trees.place_at(path, digest, 0, read_tree(file))
        return place_of(path, digest, signature_of(file.lstat()))
