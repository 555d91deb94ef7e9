"""The reasons why an update leaves a file or a checkpoint for later."""

from collections.abc import Callable

from node.capture.watch.scan import unreadable
from protocol.errors import Code, Reason

OPEN = Reason(Code.FILE_IN_USE, "is open for writing")
CHANGING = Reason(Code.FILE_CHANGING, "is still changing")
POSTPONED = Reason(Code.FILE_CHANGING, "was written after the snapshot began")  # the rest of its save waits too
PACED = Reason(Code.QUEUED, "has changed since its last copy, and is copied periodically")
QUEUED = Reason(Code.QUEUED, "waits for the next snapshot")
NAME_TOO_LONG = Reason(Code.UNSUPPORTED_FILE, "is unfinished, and its name is too long for a copy; rename it")
NO_FILES = Reason(Code.CHECKPOINT_INCOMPLETE, "is incomplete: it has no files")  # so nothing in it can be lost
UNCLOSED = Reason(Code.CHECKPOINT_INCOMPLETE, "is incomplete: its program did not finish writing it")


class Deferred(Exception):
    """A file or checkpoint cannot be read now, so its previous entry stays in the listing. Retry after `seconds`."""

    def __init__(self, why: Reason, seconds: float) -> None:
        super().__init__(why)
        self.why = why
        self.seconds = seconds


def failure_of(read: Callable[[], None]) -> Deferred | None:
    """Call `read`, and return why and for how long its path must be deferred, or None if it succeeded."""
    try:
        read()
    except Deferred as deferred:
        return deferred
    except FileNotFoundError, NotADirectoryError:
        return Deferred(CHANGING, 0.05)  # the next scan sees that it is gone
    except OSError as error:
        return Deferred(unreadable(error), 10.0)
    return None
