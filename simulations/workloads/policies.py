"""The real retention policies of the streams that `stream_writers` writes, and the metadata that they read."""

from collections.abc import Sequence

from protocol.composites import Meta
from protocol.events import Declare
from protocol.retention import keeping, shrinking
from protocol.retention.directory_retention import DirectoryPolicy
from protocol.retention.live_retention import LivePolicy
from protocol.retention.watch_retention import WatchPolicy
from protocol.streams import marks, order
from protocol.streams.summary import Summary
from protocol.streams.view import StreamView
from protocol.streams.writer import KeepPolicy
from protocol.values import Record
from simulations.workloads.sources import Database, Directory, DirectoryArtifact

LIVE_POLICY = LivePolicy(all_ms=1_500, periods=((8_000, 3_000),))  # a simulation lasts seconds, not a day


def described(source: Directory, head: Record | None) -> Meta:
    """Return the metadata of a source's next snapshot."""
    size = sum(piece.size for piece in source.pieces)
    if isinstance(source, Database):
        return (marks.CONTENT, marks.DATABASE), (marks.BYTES, size)
    if isinstance(source, DirectoryArtifact):
        return marks.DIRECTORY_MARK, (marks.BYTES, size), (marks.FILES, len(source.pieces))
    change = Summary.of(head).change + 1 if head else 1
    files = len(source.pieces)
    return Summary(change=change, files=files, loose=files, size=size, keep_last=source.KEPT).meta()


def policy_of(
    source: Directory, view: StreamView, stream: str, head: Record | None
) -> tuple[list[Declare], KeepPolicy]:
    """Return the protections that a writer records now, and the policy with which it then prunes."""
    if not isinstance(source, Database | DirectoryArtifact):
        policy = WatchPolicy(view, stream, order.history_of(view, head) if head else [], source.KEPT)
        return policy.decisions(), policy
    protected = shrinking.protected_in(view, stream)
    kept = shrinking.kept(view, protected)

    def keep(history: Sequence[Record]) -> list[Record]:
        if isinstance(source, Database):
            chosen = LIVE_POLICY.kept(history, view.epochs(stream), view.ctx.now_ms)
        else:
            chosen = DirectoryPolicy().kept(view, history)
        return [*chosen, *(each.index for each in kept)]

    return keeping.changes(protected, kept), keep
