"""The rules that keep and delete the snapshots of a directory artifact. Snapshots are always listed newest first."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, pairwise

from protocol.clock import age_ms
from protocol.names import called
from protocol.retention.keeping import DAY_MS
from protocol.retention.shrinking import has_protection
from protocol.streams import marks
from protocol.streams.directory_conflicts import copied_at, copied_from, is_foreign, lacks_copy, writer_of
from protocol.streams.view import StreamView
from protocol.values import Record, text_in

# The rules that retire a snapshot.
BEYOND_VERSIONS = "it is beyond the kind's `versions`"
REPLACED_BY_ARCHIVES = "archives have replaced it"
SUPERSEDED_COPY = "a later conflict copy of the same writer is durable"


@dataclass(frozen=True, slots=True)
class DirectoryPolicy:
    """The history that a writer keeps."""

    replaced_ms: int = DAY_MS
    replaced_max: int = 20

    def kept(self, view: StreamView, history: Sequence[Record]) -> list[Record]:
        """Return the snapshots to keep. All stay while the kind is unknown, or another node may keep more."""
        kind = view.ctx.kind(history[0].name) if history else None
        if kind is None or not view.members.policies_agree():
            return list(history)
        return [*history[: kind.versions], *self.recently_replaced(view, history), *without_copy(view, history)]

    def recently_replaced(self, view: StreamView, history: Sequence[Record]) -> list[Record]:
        """Return the snapshots that were replaced from another path or by another writer within `replaced_ms`.

        Each replacing snapshot stays too, or each later one would start the period again.
        """
        pairs = []
        for newer, older in pairwise(history):
            if _source(view, newer) != _source(view, older) and self._is_recent(view, newer):
                pairs.append((newer, older))
        return list(chain(*pairs[: self.replaced_max]))

    def are_outdated(self, view: StreamView, snapshots: Sequence[Record], archives: Sequence[Record]) -> bool:
        """Whether all snapshots are this node's, and it has since written as many durable archives as are kept.

        An archive counts only after `replaced_ms`, unless it is a conversion of the only snapshot.
        """
        ctx = view.ctx
        kind = ctx.kind(snapshots[0].name) if snapshots else None
        if kind is None or any(is_foreign(ctx, index) for index in snapshots) or not view.members.policies_agree():
            return False
        successors = 0
        for archive in archives:
            is_later = archive.order > snapshots[0].order and not is_foreign(ctx, archive)
            is_conversion = marks.CONVERTED_MARK in archive.meta and len(snapshots) == 1
            is_due = is_conversion or not self._is_recent(view, archive)
            successors += is_later and is_due and view.backlog.enough(archive)
        return successors >= kind.versions and not has_protection(view, called(snapshots[0].name))

    def _is_recent(self, view: StreamView, record: Record) -> bool:
        return age_ms(record.hlc, view.ctx.now_ms) < self.replaced_ms


def _source(view: StreamView, index: Record) -> tuple[tuple[str, str], str]:
    return writer_of(view.ctx, index), text_in(index.meta, marks.SOURCE)


def without_copy(view: StreamView, history: Sequence[Record]) -> list[Record]:
    """Return the last snapshot of each other writer, until it has a durable conflict copy."""
    last = {writer_of(view.ctx, index): index for index in reversed(history)}
    return [index for index in last.values() if is_foreign(view.ctx, index) and lacks_copy(view, index)]


def superseded_copies(view: StreamView, copies: Sequence[Record]) -> list[Record]:
    """Return the conflict copies of one name that this node's durable copy of a later snapshot replaces."""
    best = max(filter(view.is_durable, copies), key=_rank, default=None) if len(copies) > 1 else None
    if best is None or best.origin != view.ctx.node:
        return []
    return [copy for copy in copies if copied_from(copy) == copied_from(best) and _rank(copy) < _rank(best)]


def _rank(copy: Record) -> tuple[int, tuple[int, str]]:
    return copied_at(copy), copy.order
