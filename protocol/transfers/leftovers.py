"""Deletes the pieces that unfinished transfers have left in staging, once their part is retired.

The list is in memory. The agent's sweep of staging deletes the pieces that a restart or the limit leaves.
"""

from collections.abc import Container

from protocol.effects import Discard
from protocol.names import is_composite
from protocol.replication.policy import Policy
from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import Digest, Record

LEFTOVERS_MAX = 256  # each is examined once a second; four times the transfers that a node accepts at once
SETTLE_MS = 3_000  # by then the transfer's threads have ended, and a record that inherits the content was offered


class Leftovers:
    """The large parts that this node has begun to receive and does not hold."""

    def __init__(self, policy: Policy) -> None:
        self._ctx, self._policy = policy.ctx, policy
        self._parts: dict[Digest, Record] = {}
        self._due_ms: dict[Digest, int] = {}  # of those that are retired

    def add(self, record: Record) -> None:
        """Note that the transfer of a record has ended, with or without all its data."""
        if record.size <= SMALL_BYTES or not is_composite(record.name) or self._ctx.holds(record.digest):
            return
        self._forget(record.digest)
        self._parts[record.digest] = record
        if len(self._parts) > LEFTOVERS_MAX:
            self._forget(next(iter(self._parts)))

    def tick(self, arriving: Container[Digest]) -> None:
        now_ms, discarded = self._ctx.now_ms, []
        for digest, record in list(self._parts.items()):
            if digest in arriving or self._ctx.holds(digest):
                self._forget(digest)
            elif not self._is_retired(record):
                self._due_ms.pop(digest, None)
            elif now_ms >= self._due_ms.setdefault(digest, now_ms + SETTLE_MS):
                self._forget(digest)
                discarded.append(digest)
        if discarded:
            self._ctx.emit(Discard(tuple(discarded)))

    def _is_retired(self, record: Record) -> bool:
        """Whether a part is retired, like every other record with its content."""
        covers = self._policy.retirements.covers
        return covers(record) and all(map(covers, self._ctx.catalog.sharers(record.digest)))

    def _forget(self, digest: Digest) -> None:
        self._parts.pop(digest, None)
        self._due_ms.pop(digest, None)
