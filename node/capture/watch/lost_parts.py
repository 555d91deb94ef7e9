"""Keeps a snapshot from referring to parts that the cluster has lost."""

import time

from node.base.files.paths import with_parents
from node.capture.watch.scan import NO_STAMP
from node.capture.watch.update import Update
from node.ingest.files.pacing import INCOMPLETE_SECONDS
from protocol.errors import Code, Reason
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing


class LostParts:
    """The parts of one listing whose content must be stored again. The watch adds to `numbers`."""

    def __init__(self, listing: Listing) -> None:
        self._listing = listing
        self.numbers: set[int] = set()
        self._needed_since: float | None = None  # since when updates have failed to replace all of them

    def resolve(self, update: Update) -> None:
        """Deal with the entries that still use a lost part after an update has tried to store them again.

        At first no snapshot is committed, because an earlier snapshot may still have such a file. After
        INCOMPLETE_SECONDS the entries are removed, so that the other files are protected again.
        """
        listing = self._listing
        now = time.monotonic()
        if any(not self.numbers.isdisjoint(pages) for pages in listing.index.layers):
            listing.rewrite()  # a page of the listing itself was lost
        self.numbers = {number for number in self.numbers if listing.live_bytes.get(number)}
        if not self.numbers:
            self._needed_since = None
            return
        if self._needed_since is None:
            self._needed_since = now
        entries = listing.using(self.numbers)
        for entry in entries:
            if entry.stamp != NO_STAMP:
                listing.put(entry._replace(stamp=NO_STAMP))  # so that the next scan reports the file as changed
        if update.partial or now < self._needed_since + INCOMPLETE_SECONDS:
            why = f"has no new snapshot yet: the stored content of {entries[0].path} was lost and must be read again"
            update.trouble = Reason(Code.FILE_CHANGING, why)
            update.retry_within(1.0)
            return
        for entry in entries:
            self._remove_with_checkpoint(entry)
        self.numbers = set()
        self._needed_since = None

    def _remove_with_checkpoint(self, entry: Entry) -> None:
        """Remove a file from the listing. If it is in a checkpoint, remove all of that, which is no longer whole."""
        for path in with_parents(entry.path):
            if path in self._listing.index.checkpoints:
                self._listing.remove(path)
                return
        self._listing.remove(entry.path)
        self._listing.index.checkpoints.pop("", None)  # if the watched directory itself is one, its other files stay
