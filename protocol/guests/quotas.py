"""Counts the bytes that the guests of each token store in the fleet.

A member counts a token's records when its first guest connects, and then adds each new one. It does not subtract
dropped versions. A token that seems to be over its quota is therefore counted again before anything is refused.
A token without a quota is never counted.
"""

from bisect import bisect_left
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile

from protocol import shell
from protocol.chunks import CHUNK_BYTES
from protocol.composites import INHERITED_MARK, retired_epoch
from protocol.context import Context
from protocol.errors import Code, Limit, Reason
from protocol.events import Declare
from protocol.gossip.members import Membership
from protocol.messages import BUSY, OVER_QUOTA
from protocol.names import is_composite
from protocol.replication.save_parts import is_save_part
from protocol.retention.versions.retirements import Retirements
from protocol.scope import QUOTA_BYTES_MAX, Access, GuestScope, owner_of, quota_name, token_of
from protocol.values import Digest, Record, RecordKey, State, number_in
from protocol.walks import Walk, Walks

RECORD_BYTES_MIN = 16 << 10  # every node stores each record, so even an empty one must count
SPARE_BYTES = 64 << 20  # for records without data, so that a guest above its quota can still delete and prune
STAGED_MS = 600_000  # an abandoned upload occupies staging for this long
RECOUNT_MS_MIN = 2_000  # longer than a sender waits after `BUSY`, so that it gets a definite answer
AFTER_ALL_NODES = "~"  # sorts after every node's name
RECOUNT_SHARE = 10  # counting takes at most a tenth of the time


@dataclass(slots=True)
class Usage:
    patterns: frozenset[str] = frozenset()  # that its guests write, including those kept from earlier tokens
    stored_bytes: int = 0
    counted_bytes: int | None = None  # the sum so far, while the records are being counted
    bare_bytes: int = 0  # the charges of records without data: those of the last count, and those accepted here since
    counted_bare_bytes: int = 0
    is_known: bool = False
    has_freed: bool = False  # a part of a save was dropped since the last count began
    began_ms: int = 0
    recount_ms: int = 0
    offered: dict[RecordKey, tuple[Record, int]] = field(default_factory=dict)  # with expiry times, earliest first
    offered_bytes: int = 0

    def release(self, key: RecordKey) -> None:
        if (offered := self.offered.pop(key, None)) is not None:
            self.offered_bytes -= _size(offered[0])


def _size(record: Record) -> int:
    return max(record.size, RECORD_BYTES_MIN)


def quota_of(ctx: Context, scope: GuestScope) -> int:
    """Return a guest's quota: the last that an issuer has set for its token, or else the one in its certificate."""
    return changed_quota(ctx, scope.token_id) or scope.quota_bytes


def changed_quota(ctx: Context, token_id: str) -> int | None:
    """Return the last quota that `set_quota` has given a token, if any."""
    return quota_in(ctx.current(quota_name(token_id)))


def quota_in(record: Record | None) -> int | None:
    """Return the quota in the newest record of a token's `quota_name`, if there is one."""
    return number_in(record.meta, "bytes") if record is not None and record.state is State.LIVE else None


def set_quota(token_id: str, quota_bytes: int) -> Declare:
    """Return the event that changes a token's quota, also for the guests that have already joined."""
    return Declare(0, quota_name(token_id), (("bytes", quota_bytes),))


class Quotas:
    def __init__(self, ctx: Context, members: Membership, walks: Walks) -> None:
        self.ctx = ctx
        self.members = members
        self.walks = walks
        self._retirements = Retirements(ctx)
        self._usage: dict[str, Usage] = {}  # by token; only issuers create tokens

    def meet(self, access: Access) -> None:
        known = self._usage.get(access.scope.token_id, Usage())
        patterns = known.patterns.union(access.scope.write)
        if access.scope.token_id not in self._usage or patterns != known.patterns:
            self._usage[access.scope.token_id] = Usage(
                patterns, offered=known.offered, offered_bytes=known.offered_bytes
            )
            if quota_of(self.ctx, access.scope) < QUOTA_BYTES_MAX:
                self._recount(access)

    def keep_only(self, tokens: Container[str]) -> None:
        self._usage = {token: usage for token, usage in self._usage.items() if token in tokens}

    def on_record(self, record: Record) -> None:
        if retired_epoch(record.name) is not None:
            self._release_retired()
        if (usage := self._usage_of(record)) is not None:
            usage.release(record.key)
            cost = self._cost(record)
            usage.stored_bytes += cost
            if usage.counted_bytes is not None:
                usage.counted_bytes += cost

    def on_dropped(self, records: Iterable[Record]) -> None:
        """Count again before the next refusal, for which the guest would retire another save."""
        for usage in filter(None, map(self._usage_of, filter(is_save_part, records))):
            usage.has_freed = True

    def _release_retired(self) -> None:
        """Release the charges of the uploads whose parts are retired. Those are cancelled, and their pieces deleted."""
        for usage in self._usage.values():
            large = [record for record, _ in usage.offered.values() if record.size > CHUNK_BYTES]
            for record in filter(self._retirements.covers, large):
                usage.release(record.key)

    def reserve(self, access: Access, record: Record) -> str:
        """Charge a new record until it is committed. Return "", `BUSY` while counting, or why it is refused."""
        token_id = access.scope.token_id
        usage, quota_bytes = self._usage[token_id], quota_of(self.ctx, access.scope)
        if quota_bytes >= QUOTA_BYTES_MAX:
            return ""
        if not usage.is_known:
            self._recount(access)  # the token may have just got its quota
        usage.release(record.key)
        used_bytes = usage.stored_bytes + usage.offered_bytes
        fits = used_bytes + self._cost(record) <= quota_bytes + (0 if record.size else SPARE_BYTES)
        is_spare = not record.size and usage.is_known and usage.bare_bytes < SPARE_BYTES
        if not (fits or is_spare):  # uploads to several members, or a lowered quota, may leave a token far above it
            if self._recount(access):
                return BUSY
            remedy = shell.command("spore", "token", "update", token_id, "--quota", "SIZE")
            why = (
                f"{OVER_QUOTA} {quota_bytes} bytes, of which {used_bytes} are used; "
                f"delete artifacts, or raise it on an issuer with `{remedy}`"
            )
            return Reason(Code.LIMIT_EXCEEDED, why, quota_bytes - used_bytes, Limit.QUOTA)
        if record.size and not usage.is_known:
            return BUSY
        if used_bytes > quota_bytes:
            self._recount(access)
        if not record.size:
            usage.bare_bytes += RECORD_BYTES_MIN
        if self._cost(record) == _size(record):
            usage.offered[record.key] = (record, self.ctx.now_ms + STAGED_MS)
            usage.offered_bytes += _size(record)
        else:
            usage.stored_bytes += RECORD_BYTES_MIN
        return ""

    def expire(self, arriving: Container[Digest]) -> None:
        """Release the charges of uploads that were abandoned long ago."""
        now = self.ctx.now_ms
        for usage in self._usage.values():
            for record, _ in list(takewhile(lambda offered: offered[1] <= now, usage.offered.values())):
                usage.release(record.key)
                if record.digest in arriving:
                    usage.offered[record.key] = (record, now + STAGED_MS)
                    usage.offered_bytes += _size(record)

    def _usage_of(self, record: Record) -> Usage | None:
        guest = self.members.guests.get(record.origin)
        return None if guest is None else self._usage.get(token_of(guest))

    def _cost(self, record: Record) -> int:
        """Return a record's charge. An inherited part shares its bytes with an earlier record, which pays for them."""
        if record.state is State.LIVE and INHERITED_MARK in record.meta and is_composite(record.name):
            others = (other for other in self.ctx.catalog.sharers(record.digest) if other.key != record.key)
            if any(INHERITED_MARK not in other.meta or other.order < record.order for other in others):
                return RECORD_BYTES_MIN
        return _size(record)

    def _recount(self, access: Access) -> bool:
        """Count a token's records again, unless that was just done. Return whether the sum is about to change."""
        usage = self._usage[access.scope.token_id]
        if usage.counted_bytes is None and (usage.has_freed or self.ctx.now_ms >= usage.recount_ms):
            usage.has_freed = False
            usage.counted_bytes, usage.began_ms = 0, self.ctx.now_ms
            usage.counted_bare_bytes = 0
            writers = Access("", GuestScope(write=tuple(sorted(usage.patterns))), access.fleet)
            guests = self.members.guests.values()
            folders = sorted(f"{guest.node}/" for guest in guests if token_of(guest) == access.scope.token_id)
            self.walks.advance(Walk(writers.prefixes(write_only=True), partial(self._count, usage, folders)))
            return True
        return usage.counted_bytes is not None

    def _skip_other_nodes(self, walk: Walk, folders: list[str]) -> None:
        """In a per-node kind, continue at the next of the sorted `folders` of the token's guests."""
        if walk.after is not None and (owner := owner_of(self.ctx.fleet, walk.after[0])):
            _, prefix = walk.prefixes[0]
            position = bisect_left(folders, f"{owner}/")
            folder = folders[position] if position < len(folders) else AFTER_ALL_NODES
            walk.after = max(walk.after, RecordKey(prefix + folder, -1, ""))

    def _count(self, usage: Usage, folders: list[str], walk: Walk, records: list[Record]) -> None:
        charged = [record for record in records if self._usage_of(record) is usage]
        counted_bytes = (usage.counted_bytes or 0) + sum(map(self._cost, charged))
        usage.counted_bare_bytes += RECORD_BYTES_MIN * sum(not record.size for record in charged)
        if not walk.is_done:
            usage.counted_bytes = counted_bytes
            self._skip_other_nodes(walk, folders)
            self.walks.advance(walk)
            return
        usage.stored_bytes, usage.counted_bytes, usage.is_known = counted_bytes, None, True
        usage.bare_bytes = usage.counted_bare_bytes
        usage.recount_ms = self.ctx.now_ms + max(RECOUNT_MS_MIN, RECOUNT_SHARE * (self.ctx.now_ms - usage.began_ms))
