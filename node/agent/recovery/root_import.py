"""Adds to the manifest what only the root describes: after the manifest was lost or rolled back, or in a new cluster.

This runs before the core and the sockets start, so nothing answers, retires or sweeps from an incomplete manifest.
The content stays in place. One transaction has all rows, so an interrupted import is simply repeated.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from node.agent.recovery.catalog import STREAM_RECORDS, CatalogKeeper
from node.agent.recovery.copied_root import RootHashing, holdings_of
from node.reader.catalog import Journal, read_journal
from node.reader.store import Reader
from node.reader.unnamed_records import unnamed_records
from protocol import shell
from protocol.clock import HybridClock
from protocol.effects import Entry, Inline, Report
from protocol.maintenance.journals import Importer, Treatment, in_new_cluster
from protocol.names import (
    INDEX_KIND,
    OWN_FOLDER,
    PEERS_FOLDER,
    PRIVATE_FOLDERS,
    RESERVED_KIND,
    is_folder_path,
    is_held,
    private_facts,
)
from protocol.values import NO_DIGEST, Batch, NodeId, Place, Record, Rows, State
from storage import presence
from storage.blobstore.shared_root import seems_shared
from storage.files import FileLayer
from storage.manifest.file import REBUILT, SALVAGE
from storage.manifest.migrations import SchemaTooNewError
from storage.manifest.salvage import salvage

if TYPE_CHECKING:
    from node.context.context import AgentContext


class RootImport:
    def __init__(
        self, context: AgentContext, keeper: CatalogKeeper, hashing: RootHashing, logged: Sequence[Entry]
    ) -> None:
        self._context = context
        self._keeper = keeper
        self._hashing = hashing
        self._logged = logged
        self._root = context.store.root
        self._known = context.manifest.thread_catalog
        self._imported: list[Journal] = []
        self._replaced: list[str] = []  # the names of the journals that the manifest covers after the import
        self._predecessors: set[NodeId] = {context.node, ""}  # the nodes whose private files are this node's now
        self._keeps_content = False

    async def run(self, is_founder: bool) -> None:
        """Raises OSError and ManifestFailedError."""
        context = self._context
        manifest = context.manifest
        if manifest.members() and not self._keeper.uncovered():
            return
        has_data = bool(manifest.below(INDEX_KIND, 1) or await manifest.queries.places("", 1))
        batch = await context.in_thread(self._missing_rows, is_founder, has_data, manifest.last_hlc())
        if batch or self._keeps_content:
            await manifest.set_fact(REBUILT, "1")
        if batch:
            await manifest.apply([batch])
            counts = f"{len(batch.rows.records)} records and {len(batch.places)} stored files"
            context.report(Report("info", "root_imported", f"imported {counts} from {self._root}"))
        if manifest.fact(SALVAGE):
            await manifest.set_fact(SALVAGE, None)
        self._keeper.cover(self._replaced)

    # --- in a thread ---

    def _missing_rows(self, is_founder: bool, has_data: bool, last_hlc: int) -> Batch:
        context = self._context
        names = self._keeper.uncovered()
        own = {name: read_journal(self._root, name)[0] for name in names if self._keeper.is_own(name)}
        is_described = any(journal.records for journal in own.values())
        members = {*context.fleet.hosts, *(member.node for member in self._known.members())}
        importer = Importer(
            context.node,
            context.fleet.cluster,
            others=frozenset(members - {context.node}),
            is_root_shared=context.store.shared,
            is_founder=is_founder,
            is_empty=not (has_data or is_described or self._known.fact(SALVAGE)),
            now_ms=context.now_ms(),
        )
        for name in names:
            end, _ = read_journal(self._root, name, only_end=True)
            writer = name.rpartition("+")[0]
            treatment = importer.treats_own(end.last_hlc) if name in own else importer.treats_other(writer, end.cluster)
            if treatment is not Treatment.IGNORE:
                self._consider(name, writer, treatment)
        if not is_described:
            self._imported += [
                each for each in self._salvaged() if importer.treats_own(each.last_hlc) is Treatment.IMPORT
            ]
        has_lost_names = importer.is_founder and not (importer.others or has_data or self._replaced)
        if not (self._imported or has_lost_names):
            return Batch()
        reader = Reader([self._root])
        reader.add(self._root, (entry.record for entry in self._logged), {})
        for journal in self._imported:
            reader.add(self._root, journal.records.values(), journal.files)
            last_hlc = max(last_hlc, journal.last_hlc)
        records = [record for journal in self._imported for record in journal.records.values()]
        if has_lost_names:  # and no peer can supply them
            records += unnamed_records(reader)
        return self._batch(reader, records, HybridClock(last_hlc).stamp(context.now_ms()))

    def _consider(self, name: str, writer: NodeId, treatment: Treatment) -> None:
        journal, damaged = read_journal(self._root, name)
        if treatment is Treatment.IMPORT:
            if not self._keeper.is_own(name):
                journal.records = {
                    key: in_new_cluster(each, self._context.node) for key, each in journal.records.items()
                }
            self._imported.append(journal)
            self._succeed(writer)
        elif count := sum(1 for _ in self._unlisted(journal)):
            self._keeps_content = True
            adopt = shell.command("spore", "adopt", self._root)
            message = (
                f"the root has {count} files that {writer} stored for cluster {journal.cluster}, and that this node "
                f"does not list; they are kept, and `{adopt}` imports those that the cluster lacks"
            )
            self._context.report_from_thread(Report("warning", "root_not_imported", message))
            return
        is_readable = journal.cluster and len(damaged) < 2
        if is_readable and writer in self._predecessors:
            self._replaced.append(name)

    def _succeed(self, writer: NodeId) -> None:
        """Take the place of the node that had this root. Its marker would make the root look shared."""
        if writer in self._predecessors:
            return
        self._predecessors.add(writer)
        store = self._context.store
        (store.own / "members" / writer).unlink(missing_ok=True)
        is_in_group = bool(self._context.fleet.nfs_members(store.node))
        store.shared = is_in_group or seems_shared(FileLayer(), store.root, store.node)

    def _unlisted(self, journal: Journal) -> Iterator[str]:
        for path, digest in journal.files.items():
            place = self._known.place(path)
            is_overwritten = place is not None and place.digest != digest
            if not (is_overwritten or self._known.sharers(digest)) and presence.exists(self._root / path):
                yield path

    def _salvaged(self) -> Iterator[Journal]:
        """Read the manifests that `verify --rebuild` has set aside. A root of release 0.4.0 has no catalog."""
        directory = self._context.directory
        for name in (self._known.fact(SALVAGE) or "").split():
            with suppress(FileNotFoundError, SchemaTooNewError):
                found = salvage(directory / name, directory)
                records = {key: record for key, record in found.records.items() if _describes_data(record)}
                yield Journal(last_hlc=found.last_hlc, records=records, files=found.files)

    def _batch(self, reader: Reader, records: list[Record], seq: int) -> Batch:
        context = self._context
        stored = {each.digest: each for each in records if each.state is State.LIVE and each.digest != NO_DIGEST}
        intact = self._hashing.intact_among(context.blobstore.trees, list(self._candidates(reader, stored.values())))
        places = tuple(map(self._taken_over, intact))
        holdings = holdings_of(context, places, seq)
        new = tuple(record for record in dict.fromkeys(records) if self._known.record(record.key) != record)
        return Batch(Rows(new, holdings), places)

    def _candidates(self, reader: Reader, records: Iterable[Record]) -> Iterator[Place]:
        """Yield the unverified locations that the manifest lacks. The core records those that the WAL refers to."""
        logged = {entry.source.place.path for entry in self._logged if not isinstance(entry.source, Inline)}
        links = self._context.blobstore.revalidator.links
        for record in records:
            known = {place.path for place in self._known.places(record.digest)}
            for copy in reader.copies(record.digest):
                relative = copy.path.relative_to(self._root)
                path = str(relative) + "/" * (copy.listing is not None)
                is_private = relative.parts[0] == OWN_FOLDER
                is_ours = str(relative.parent) in PRIVATE_FOLDERS and _owner(path) in self._predecessors
                if path in known or (path in logged and is_held(path)) or (is_private and not is_ours):
                    continue
                was_published = links.has_link(path) or self._context.fleet.in_replicas_folder(path)
                is_foreign = record.origin != self._context.node
                is_replica = relative.parts[0] == PEERS_FOLDER or (is_foreign and was_published)
                yield Place(path, record.digest, 0, 0, record.size, 0, is_private, is_replica)

    def _taken_over(self, place: Place) -> Place:
        """Rename a private file that has another node's name, or that would be deleted for lack of a WAL entry."""
        context = self._context
        if not place.private or (_owner(place.path) in ("", context.node) and not is_held(place.path)):
            return place
        namer = context.blobstore.trees if is_folder_path(place.path) else context.store
        path = namer.private_path(place.digest)
        target = self._root / path
        if presence.exists(target):
            return place
        (self._root / place.path).rename(target)
        FileLayer().fsync_dir(target.parent)
        return replace(place, path=path)


def _owner(path: str) -> NodeId | None:
    facts = private_facts(path.rstrip("/").rpartition("/")[2])
    return facts[1] if facts else None


def _describes_data(record: Record) -> bool:
    return record.kind != RESERVED_KIND or record.name.startswith(STREAM_RECORDS)
