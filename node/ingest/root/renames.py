"""Pairs the two inotify events of a rename. A copy, a hard link or a reused inode causes no such pair."""

from collections import OrderedDict
from collections.abc import Callable

from node.ingest.root.inotify import Change, FileEvent
from protocol.links.tables import forget_oldest
from protocol.retention.files.temporary_names import NAMES_MAX

UNPAIRED_MAX = 1_000  # the second event follows almost at once, or never if the file has left the root


class Renames:
    """Calls `on_renamed(kind, path, final)` for a rename within a kind, and with "" if the path may be in use again."""

    def __init__(self, kind_of: Callable[[str], str | None], on_renamed: Callable[[str, str, str], None]) -> None:
        self._on_renamed = on_renamed
        self._kind_of = kind_of
        self._last = ("", "")  # the paths of the last rename
        self._unpaired: OrderedDict[int, str] = OrderedDict()  # old paths, by cookie
        self._vacant: OrderedDict[str, str] = OrderedDict()  # the kind of each old path that was reported

    def on_event(self, event: FileEvent) -> None:
        if event.change is Change.OVERFLOW:
            self.revoke_all()
        elif event.path in self._vacant:
            self._revoke(event.path)
        if event.cookie and event.change is Change.GONE:
            self._unpaired[event.cookie] = event.path
            forget_oldest(self._unpaired, UNPAIRED_MAX)
        elif event.cookie in self._unpaired:
            self._report(self._unpaired.pop(event.cookie), event.path)

    def revoke_all(self) -> None:
        """Revoke all reports, because events about their paths may be missed."""
        for path in list(self._vacant):
            self._revoke(path)

    def _report(self, path: str, final: str) -> None:
        is_exchange = self._last == (final, path)  # it looks like two renames, but leaves no path vacant
        self._last = (path, final)
        kind = self._kind_of(path)
        if kind is None or kind != self._kind_of(final) or is_exchange:
            return
        self._vacant[path] = kind
        self._on_renamed(kind, path, final)
        if len(self._vacant) > NAMES_MAX:
            self._revoke(next(iter(self._vacant)))

    def _revoke(self, path: str) -> None:
        self._on_renamed(self._vacant.pop(path), path, "")
