"""Tells whether `spore rm` has deleted the history that a directory would continue."""

from __future__ import annotations

from node.watch.registry import Registration
from protocol.errors import Code, Reason
from protocol.streams.summary import Summary, stream_of
from protocol.streams.view import StreamView
from protocol.values import Record

WAS_DELETED = Reason(Code.QUEUED, "has no snapshot, because `spore rm` has deleted its history")


def is_deleted(view: StreamView, registration: Registration, head: Record | None = None) -> bool:
    """Whether a directory's next snapshot would continue a deleted line. `head` is its watch's newest snapshot."""
    lines = [Summary.of(head).line] if head else [registration.id, *filter(None, [registration.line])]
    return any(view.trash.is_line_deleted(stream_of(registration.name), line) for line in lines)
