"""Turns the inotify events of a watched directory into hints, which say where the next update has to scan."""

from node.base.files.inotify import Notifications
from node.base.files.paths import parent_of
from node.capture.watch.rechecks import Rechecks

EVENT_BATCHES_MAX = 32  # per read, so that a flood of events cannot delay an update forever
HINTS_MAX = 2_000  # beyond this, one full scan is cheaper


class EventHints:
    """Collects the hints for one watch. The methods that read events block, so they run in a thread."""

    def __init__(self, notifications: Notifications, rechecks: Rechecks) -> None:
        self._notifications = notifications
        self._rechecks = rechecks
        self._is_flooded = False  # the last read may have left events in the queue
        self.hints = {"": True}  # the first scan is a full one

    @property
    def is_reliable(self) -> bool:
        """Whether inotify reports every change. It does not on a network file system, or with too few watches."""
        return not self._notifications.gap

    def fileno(self) -> int:
        """Return the descriptor that is readable while events are queued, or -1."""
        return self._notifications.fileno()

    def take_hints(self) -> dict[str, bool]:
        """Return the hints for an update that is about to begin, and start to collect those for the next one.

        A hint maps a directory that must be scanned to whether its subdirectories must be too.
        """
        self.read()
        self._rechecks.has_events = self.is_reliable  # without events, a safety check must compare more files
        hints = self.hints
        self.hints = {}
        return hints

    def read(self) -> bool:
        """Turn the queued events into hints, and return whether there were any.

        The watch keeps calling this while there were some, so that a burst of writes becomes one snapshot.
        """
        for batch in range(EVENT_BATCHES_MAX):
            events = list(self._notifications.wait(0))
            self._is_flooded = bool(events)
            if not events:
                return batch > 0
            for path, is_folder in events:
                self._note(path, is_folder)
            if len(self.hints) > HINTS_MAX:
                self.hints = {"": True}  # one full scan is cheaper than so many hints
        return True

    def read_all(self) -> None:
        """Read the queued events for the rechecks. If too many are queued, report them as lost, so none is missed."""
        self.read()
        if self._is_flooded:
            self._rechecks.note_event("")

    def _note(self, path: str, is_folder: bool) -> None:
        """Have a changed path's parent scanned, and a changed directory's whole tree. "" means lost events."""
        self._rechecks.note_event(path)  # the write may have left the file's stamp unchanged
        self.hints.setdefault(parent_of(path), False)
        if is_folder:
            self.hints[path] = True
