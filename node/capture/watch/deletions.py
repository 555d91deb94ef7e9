"""Tells whether `spore rm` has deleted the history that a directory would continue."""

from node.capture.watch.registry import Registration
from protocol.errors import Code, Reason
from protocol.streams.summary import Summary, stream_of
from protocol.streams.view import StreamView
from protocol.values import Record

WAS_DELETED = Reason(Code.QUEUED, "has no snapshot, because `spore rm` has deleted its history")


def is_deleted(view: StreamView, registration: Registration, head: Record | None = None) -> bool:
    """Whether a directory's next snapshot would continue a line of snapshots that `spore rm` has deleted.

    The line is that of `head`, its watch's newest snapshot. Without one, it is the directory's own or the restored one.
    """
    if head is not None:
        lines = [Summary.of(head).line]
    elif registration.line:
        lines = [registration.id, registration.line]
    else:
        lines = [registration.id]
    return any(view.trash.is_line_deleted(stream_of(registration.name), line) for line in lines)
