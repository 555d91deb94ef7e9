"""Connects the snapshotter of a running watch with its stream: it scans, and commits the listing as a snapshot."""

from collections.abc import Collection
from dataclasses import dataclass, replace

from node.capture.watch.access import Access
from node.capture.watch.events import EventHints
from node.capture.watch.parts import MODE
from node.capture.watch.progress import Progress
from node.capture.watch.pruner import Pruner
from node.capture.watch.read_probe import ReadProbe
from node.capture.watch.registry import Registration
from node.capture.watch.scan import NO_STAMP, OUTDATED
from node.capture.watch.settings import Settings
from node.capture.watch.snapshotter import Snapshotter
from node.capture.watch.threads import in_thread
from node.capture.watch.update import Update
from node.ingest.root.source_sync import SourceSync
from node.streams.writer import StreamWriter
from protocol.holds import Cause
from protocol.retention.regressions import cause_between
from protocol.streams.summary import Summary, owners_text, shortened
from protocol.streams.trash import OBEYS_MARK
from protocol.streams.writer import MissingPartsError
from protocol.values import Digest
from storage.blobstore.ingest import Accepted


@dataclass(frozen=True, slots=True)
class Updater:
    """The steps of one update, which `Watch` calls one at a time. They run on the event loop unless they say not."""

    registration: Registration
    access: Access
    snapshotter: Snapshotter
    events: EventHints
    progress: Progress
    probe: ReadProbe
    writer: StreamWriter
    pruner: Pruner
    sources: SourceSync

    def scan(self, is_full: bool, settings: Settings, only_for_checkpoints: bool) -> Update:
        """Update the listing from all directories, or from those with events or pending files. Runs in a thread.

        The changed paths are synced, which may outlast the update.
        """
        if objection := self.probe.objection():
            self.events.take_hints()  # an update after one with trouble scans everything
            return Update(trouble=objection)
        snapshotter = self.snapshotter
        root = snapshotter.root
        hints = self.events.take_hints()
        for folder, is_deep in snapshotter.rescans().items():
            hints[folder] = is_deep or hints.get(folder, False)
        if is_full:
            hints = {"": True}
        identity_before = root.identity
        had_files = root.had_files or snapshotter.listing.files > 0
        update = snapshotter.update(hints, settings, only_for_checkpoints)
        self.sources.sync(self.access.root, snapshotter.listing.touched, settings.is_run_waiting)
        snapshotter.listing.touched.clear()
        is_replaced = had_files and identity_before not in ((), root.identity)
        update.trouble = self.probe.objection() or update.trouble  # the scan may have found a later save
        self.progress.after_update(update, is_replaced)
        return update

    def find_lost_parts(self) -> None:
        """Ask the stream which parts of the newest snapshot the cluster has lost, and have them stored again."""
        try:
            self.mark_lost(self.writer.lost())
        except MissingPartsError:  # the snapshot was deleted; the next commit finds out what is left of it
            self.snapshotter.listing.changed = True

    def mark_lost(self, digests: Collection[Digest]) -> None:
        """Make the next update store the content of these parts again, and commit a snapshot without them."""
        listing = self.snapshotter.listing
        lost = set(digests)
        numbers = {number for number, part in listing.index.parts.items() if part.digest in lost}
        self.snapshotter.lost.numbers |= numbers
        self.snapshotter.early.forget(lost)
        listing.changed |= bool(lost)

    def read_again(self, paths: Collection[str]) -> None:
        """Make the next full scan read these files, whatever their stamps and the known changes of their pages."""
        listing = self.snapshotter.listing
        if paths:
            self.snapshotter.early.forget(self.snapshotter.early.digests)
        for entry in filter(None, map(listing.get, paths)):
            self.snapshotter.capture.databases.compare_all_pages(entry.path)
            if entry.type != "d" and entry.stamp != NO_STAMP:
                listing.put(entry._replace(stamp=OUTDATED))

    def needs_snapshot(self, update: Update) -> bool:
        """Whether to commit: the listing has changed, there is no snapshot yet, or a partial one is now complete."""
        head = self.writer.head
        if head is None or self.snapshotter.listing.changed:
            return True
        return bool(Summary.of(head).partial) and not update.partial

    async def commit(self, update: Update) -> Cause | None:
        """Commit the listing as a snapshot. Return the regression from the previous one that the two records show.

        For a regression that only this writer can see, the history is protected before the commit, because another
        node could otherwise prune it.
        """
        listing = self.snapshotter.listing
        head = self.writer.head
        before = Summary.of(head) if head else Summary(line=self.registration.id, private_to="")
        unrecorded_cause = self.progress.regression()
        if unrecorded_cause is not None:
            await self.pruner.protect(unrecorded_cause)
        index, summary = await in_thread(self._seal, before, update, unrecorded_cause)
        needs = [part.digest for part in listing.index.parts.values()]  # named in the record, so that they are kept
        # OBEYS_MARK says that this writer respects a deletion by `spore rm`.
        await self.writer.commit(index, needs, (*summary.meta(), OBEYS_MARK))
        listing.changed = False
        self.progress.committed(unrecorded_cause)
        return cause_between(before, summary)

    def _seal(self, before: Summary, update: Update, cause: Cause | None) -> tuple[Accepted, Summary]:
        """Store the listing, wait for its parts to be recorded, and return its index and summary. Runs in a thread.

        The summary goes into the snapshot's record, from which every node orders and prunes without reading the
        listing.
        """
        registration = self.registration
        listing = self.snapshotter.listing
        parts = self.snapshotter.parts
        index = listing.seal(parts.page)  # stores the changed rows as pages, if the index has no space for them
        parts.confirm()
        parts.settle_withheld()
        summary = replace(
            self.progress.summary(before, cause).in_attempt(registration.attempt_ms, before),
            watch=registration.id,
            generation=registration.generation,
            command=registration.command,
            path=shortened(registration.path),
            partial=int(update.partial),
            keep_last=registration.keep_last,
            private_to=owners_text(before.private_to, self.access.private_to),
        )
        next_save = self.snapshotter.capture.files.next_save
        # Updates the disk space that stays free for the next save.
        next_save.note_snapshot(summary.save_size, lambda path: path in listing)
        return parts.blobstore.accept_bytes(index.encode(), MODE), summary
