"""Decides when the torn copy of an open or busy file or directory is no longer needed. `withholding` names that copy.

A torn copy may be the only copy of days of work, so time and the file's absence never remove it. Three rules do:

- A later torn copy by the same writer replaces it, once that is durable or on every store that has the earlier one.
- A later whole version by the same writer retires it with a tombstone, once that is durable.
- The origin deletes it when its own user deletes the file's name afterwards. The trash then keeps it.

The whole version is that of the file's name, of the name that the file was renamed to or, for a companion such as
`x.db.wal`, of `x.db`. The origin writes the tombstone, because a node of an older release knows no such rule. While the
origin is away, a persistent holder of the whole version does.
"""

from collections.abc import Sequence
from itertools import islice

from protocol.events import Renamed
from protocol.names import name_apart
from protocol.replication.acceptance import Acceptance
from protocol.replication.pending import ReplicationBacklog
from protocol.replication.withholding import COMPANION_MARK, CUT_MARK, torn_name
from protocol.retention.versions.conflicts import continues
from protocol.retention.versions.lineage import LINEAGE, SESSION
from protocol.values import RENAMED_MARK, SPACE_MARK, STREAMED_MARK, TORN_MARK, Record, RecordKey, State, text_in

CHECKS_PER_TICK = 50  # a few cached lookups each; the copies of vanished rentals stay in the round


def is_replaced(backlog: ReplicationBacklog, copy: Record, newest: Record) -> bool:
    """Whether a later torn copy replaces this one, even if the fleet has too few nodes to make either durable."""
    if TORN_MARK not in copy.meta or not continues(backlog.ctx, newest, copy):
        return False
    stores = backlog.receipts(newest).keys()
    return bool(stores) and stores >= backlog.receipts(copy).keys()


class TornCopies:
    """Checks the known torn copies in turn, and retires those whose file has a whole version."""

    def __init__(self, acceptance: Acceptance) -> None:
        self._ctx = acceptance.ctx
        self._acceptance = acceptance
        self._originals: dict[RecordKey, list[str]] = {}  # for each copy, the names whose whole version retires it

    def on_record(self, record: Record) -> None:
        if TORN_MARK in record.meta and record.key not in self._originals:
            originals = self._originals[record.key] = [record.conflict_of]
            if COMPANION_MARK in record.meta:
                originals.append(record.conflict_of.rpartition(".")[0])

    def on_renamed(self, event: Renamed) -> None:
        if self._originals and event.final and (copy := self._ctx.current(torn_name(self._ctx, event.name))):
            self._originals.get(copy.key, []).append(event.final)

    def tick(self) -> None:
        for key in list(islice(self._originals, CHECKS_PER_TICK)):
            originals = self._originals.pop(key)
            copy = self._ctx.current(key.name)
            if copy is None or copy.key != key:
                continue
            self._originals[key] = originals
            if self._was_deleted(copy):
                self._acceptance.delete(0, copy, STREAMED_MARK)
            elif self._is_obsolete(copy, self._successors(copy, originals)):
                self._acceptance.delete(0, copy, SPACE_MARK, STREAMED_MARK)

    def _was_deleted(self, copy: Record) -> bool:
        """Whether a user of this node, which made the copy, has deleted its file's name since."""
        newest = self._ctx.versions(copy.conflict_of)
        if not newest or newest[0].state is not State.DELETED or SPACE_MARK in newest[0].meta:
            return False
        tombstone = newest[0]
        is_ours = tombstone.origin == copy.origin == self._ctx.node and RENAMED_MARK not in tombstone.meta
        return is_ours and tombstone.hlc > copy.hlc and not tombstone.has_replacement

    def _successors(self, copy: Record, originals: Sequence[str]) -> list[Record]:
        """Return the last later whole version of each name. It is a conflict copy if its writer may not publish."""
        ctx = self._ctx
        successors = []
        for name in originals:
            versions = [*ctx.versions(name), *ctx.versions(name_apart(name, ctx.writer(copy.origin)))]
            whole = (each for each in versions if each.state is State.LIVE and CUT_MARK not in each.meta)
            successors += [each for each in whole if each.order > copy.order and self._is_same_disk(each, copy)][:1]
        return successors

    def _is_same_disk(self, whole: Record, copy: Record) -> bool:
        """Whether one disk has written both. A replacement machine has the node's name, but not its open file."""
        knows = self._acceptance.lineages.knows
        has_same_source = all(text_in(whole.meta, key) == text_in(copy.meta, key) for key in (LINEAGE, SESSION))
        return has_same_source or (knows(whole) and knows(copy))

    def _is_obsolete(self, copy: Record, successors: Sequence[Record]) -> bool:
        ctx = self._ctx
        backlog = self._acceptance.backlog
        if not successors or any(ctx.under_way(each) and not ctx.is_naming(each) for each in successors):
            return False
        are_durable = all(map(backlog.has_copies, successors))
        if copy.origin == ctx.node:
            return are_durable
        is_our_turn = not (ctx.host.ephemeral or backlog.members.is_alive(copy.origin))
        return are_durable and is_our_turn and ctx.holds(successors[0].digest)
