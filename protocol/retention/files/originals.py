"""Decides when a node deletes a file or a directory that its own programs wrote, under `delete_originals_after`.

1. The sweep finds an original that is due (`_file_to_delete`).
2. A control record says that the file may be gone (see replication/aged_originals.py). The deletion therefore never
   spreads, and a later file of that name does not retire this version.
3. `retention.space.eviction` asks the holders, which check their copies and promise to keep them.
4. If `min_copies` persistent holders have confirmed, the driver deletes the file, unless it has changed or is open.

The version stays, with all its remote copies. No node fetches its own version, so the file does not return.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice

from protocol.clock import version_ms
from protocol.links.tables import forget_oldest
from protocol.placement.ranking import PlacementCandidate, wanted_by_role
from protocol.replication.acceptance import Acceptance
from protocol.replication.policy import Policy
from protocol.retention.versions import aged_originals
from protocol.retention.versions.deletion import Deletions
from protocol.retention.versions.lineage import states_of
from protocol.values import Batch, Place, Record

FILES_PER_TICK = 64  # one question to each holder; the busiest known system writes 18 files a second
QUEUED_MAX = 10_000  # the next sweep finds the rest
PAUSE_MS_MAX = 600_000  # between attempts for a file that has stayed; a shorter age shortens it
PAUSED_MAX = 100_000  # names; forgetting one costs an early attempt


class Originals:
    """Queues this node's due originals, and deletes those whose holders have confirmed."""

    def __init__(self, policy: Policy, acceptance: Acceptance, deletions: Deletions) -> None:
        self.ctx = policy.ctx
        self.members = policy.members
        self.policy = policy
        self.acceptance = acceptance
        self.deletions = deletions
        self._queued: dict[str, Record] = {}  # by name
        self._paused_until_ms: OrderedDict[str, float] = OrderedDict()  # by name

    # --- the rule ---

    def _file_to_delete(self, version: Record) -> Place | None:
        """Return the original of a version if only the holders' confirmations are missing for its deletion."""
        ctx = self.ctx
        if not aged_originals.is_aged(ctx, version) or ctx.host.nfs_group or self.members.root_peers():
            return None  # another host of a shared root may have the file open
        place = ctx.place(self.policy.wished_path(version) or "")
        if place is None or place.published or place.digest != version.digest:
            return None
        is_rewritten = ctx.now_ms - place.mtime_ns // 1_000_000 < aged_originals.age_limit_ms(ctx, version)
        kind = ctx.kind(version.name)
        assert kind is not None
        is_read_here = wanted_by_role(kind, ctx.host.role) or self.policy.wants(version)  # also by a pin
        states = states_of(ctx, version.name)
        is_plain = states[:1] == [version] and all(map(aged_originals.is_plain, states))
        return place if is_plain and not (is_rewritten or is_read_here) else None

    def suffice(self, version: Record, holders: Iterable[PlacementCandidate]) -> bool:
        """Whether enough of these holders are persistent, and not about to be destroyed."""
        members = self.members
        lasting = [each for each in holders if not (members.is_ephemeral(each.node) or members.was_audited(each.node))]
        return len(lasting) >= self.ctx.min_copies(version)

    # --- the steps ---

    def on_swept(self, version: Record) -> bool:
        """Queue a version whose original is due. Returns whether the next sweep must offer it again."""
        if self._file_to_delete(version) is None:
            return False
        is_paused = self.ctx.now_ms < self._paused_until_ms.get(version.name, 0)
        has_turn = not is_paused and len(self._queued) < QUEUED_MAX
        if has_turn and self.suffice(version, self.policy.backlog.receipts(version).values()):
            self._queued[version.name] = version
        return True

    def tick(self, ask_holders: Callable[[list[Record]], None]) -> None:
        """Declare that the next originals may be deleted, and have their holders asked once that is on disk."""
        if not (self._queued and self.members.policies_agree()):
            return
        batch = [self._queued.pop(name) for name in list(islice(self._queued, FILES_PER_TICK))]
        if all(aged_originals.is_declared(self.ctx, version) for version in batch):
            ask_holders(batch)  # a repeated attempt writes nothing
            return
        for version in sorted(batch, key=version_ms, reverse=True):
            if not aged_originals.is_declared(self.ctx, version):
                self.acceptance.declare(aged_originals.declaration(version))
        self.ctx.commit(Batch(), partial(ask_holders, batch))

    def delete(self, confirmed: Record) -> None:
        """Delete the original of a confirmed version, and those of its kind that have the same content."""
        if any(place.private for place in self.ctx.places(confirmed.digest)):
            self.acceptance.spare(confirmed.digest)  # a leftover copy would keep the space, so it is deleted first
            return
        files = []
        for version in dict.fromkeys([confirmed, *self.ctx.catalog.sharers(confirmed.digest)]):
            place = self._file_to_delete(version) if version.kind == confirmed.kind else None
            if place is not None and aged_originals.is_declared(self.ctx, version):
                pause_ms = min(aged_originals.age_limit_ms(self.ctx, version), PAUSE_MS_MAX)
                self._paused_until_ms[version.name] = self.ctx.now_ms + pause_ms
                files.append(place)
        forget_oldest(self._paused_until_ms, PAUSED_MAX)
        if not self.deletions.is_needed(confirmed.digest):
            self.deletions.delete_originals(confirmed.digest, files)
