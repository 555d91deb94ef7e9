"""Maintains this node's member row, and decides when to advertise it.

Every advertised row is sent to and committed by every node, but figures such as disk usage change constantly. A change
is therefore advertised:

- at once, if it affects placement;
- not at all, if it is only a small change in disk usage;
- after `BUSY_DELAY_MS`, if the fleet is busy and a small backlog has shrunk or grown little. An overloaded player's
  backlog changes with every game, and its rows would add to the load of all nodes;
- otherwise after it has lasted for `ADVERTISE_DELAY_MS`, so that a change that reverts quickly costs nothing.
"""

from dataclasses import replace

from protocol.clock import age_ms
from protocol.context import Context
from protocol.gossip.live_members import LiveMembers, placement_fields
from protocol.values import FAILED_STORE, Batch, Member, Presence, Rows

ADVERTISE_DELAY_MS = 2_000  # a change that does not affect placement is advertised after it has lasted this long
BUSY_DELAY_MS = 30_000  # as long as a row about a game counts as recent
BACKLOG_GROWTH_MAX = 4  # a backlog that grows by a larger factor does not wait for BUSY_DELAY_MS
UNSENT_BYTES_MAX = 16 << 20  # more than a rental's last seconds of work; its death with such a backlog is an alert
USED_SHARE = 0.01  # smaller changes in disk usage, as a share of capacity, are not advertised
REFRESH_MS = 6 * 3_600_000  # the age of a rental's row tells its peers when it last ran
STORE_FAILED_MS = 30_000  # a store that fails for this long stops counting; a remount takes less


class OwnRow:
    """Updates `LiveMembers.own`, and tracks how it differs from the row that the peers have."""

    def __init__(self, ctx: Context, live: LiveMembers) -> None:
        self.ctx = ctx
        self._live = live
        self._advertised = live.own  # the row that we last advertised
        self._outdated_since_ms = 0  # since when that row has been outdated; 0 while it is current
        self._failing_since_ms = 0  # since when our store has been failing; 0 while it works

    def boot(self) -> None:
        """Continue from the row of an earlier run, so that an unchanged row is not advertised again."""
        stored = self.ctx.catalog.member(self.ctx.node)
        if stored is not None:
            self._advertised = stored
            self.ctx.has_new_store = stored.store != self.ctx.store
            self._live.own = replace(stored, store=self.ctx.store, presence=Presence.IN)

    def on_fleet_changed(self) -> None:
        """Copy our settings from the hosts file. The caller then clears the caches of `LiveMembers`."""
        host = self.ctx.host
        own = self._live.own
        self._live.own = replace(
            own,
            address=host.dial_address or own.address,
            role=host.role,
            provider=host.provider or "",
            domain=self.ctx.fleet.domain(self.ctx.node),
            ephemeral=host.ephemeral,
            excluded=host.excluded,
            policy_hash=self.ctx.fleet.hash[:16],
        )

    def update(self, **fields: object) -> None:
        """Set fields of our row. Peers get the change with the next advertisement."""
        old = self._live.own
        if all(getattr(old, name) == value for name, value in fields.items()):
            return
        new = replace(old, **fields)  # type: ignore[arg-type]  # field names are checked by the callers' tests
        self._live.own = new
        if placement_fields(old) != placement_fields(new):
            self._live.invalidate(new)

    def update_disk(self, capacity_bytes: int, used_bytes: int, is_failing: bool) -> None:
        """Record our disk's capacity and usage. A store that is marked as failed stays so until it works again."""
        if not is_failing:
            self._failing_since_ms = 0
        elif not self._failing_since_ms:
            self._failing_since_ms = self.ctx.now_ms
        if not (is_failing and self._live.own.failed):
            self.update(capacity_bytes=capacity_bytes, used_bytes=used_bytes)

    @property
    def is_store_failing(self) -> bool:
        return self._failing_since_ms != 0

    def tick(self) -> None:
        """Mark our store as failed once it has been failing for `STORE_FAILED_MS`, and refresh a rental's row."""
        if self.ctx.node not in self.ctx.fleet.hosts and age_ms(self._live.own.seq, self.ctx.now_ms) > REFRESH_MS:
            self.advertise_again()
        if self.is_store_failing and self.ctx.now_ms - self._failing_since_ms >= STORE_FAILED_MS:
            capacity_bytes, used_bytes = FAILED_STORE
            self.update(capacity_bytes=capacity_bytes, used_bytes=used_bytes)

    def take_advertisement(self, is_fleet_busy: bool) -> Batch | None:
        """Return a batch with our changed row if it is due. The caller commits the batch, and then gossips it."""
        now_ms = self.ctx.now_ms
        if not self._differs_from_advertised(self._live.own):
            self._outdated_since_ms = 0
            return None
        if not self._outdated_since_ms:
            self._outdated_since_ms = now_ms
        urgent = placement_fields(self._live.own) != placement_fields(self._advertised)
        delay_ms = BUSY_DELAY_MS if is_fleet_busy and self._has_only_backlog_drifted() else ADVERTISE_DELAY_MS
        if not urgent and now_ms - self._outdated_since_ms < delay_ms:
            return None
        row = replace(self._live.own, seq=self.ctx.clock.stamp(now_ms))
        self._live.own = row
        self._advertised = row
        self._outdated_since_ms = 0
        return Batch(Rows(members=(row,)))

    def _has_only_backlog_drifted(self) -> bool:
        """Whether the advertised row is current, except for a change of its backlog that no rule needs soon."""
        own = self._live.own
        count = self._advertised.at_risk_count
        size = self._advertised.at_risk_bytes
        if max(size, own.at_risk_bytes) > UNSENT_BYTES_MAX or not own.accepting:
            return False
        if own.at_risk_count > BACKLOG_GROWTH_MAX * count or own.at_risk_bytes > BACKLOG_GROWTH_MAX * size:
            return False
        return not self._differs_from_advertised(replace(own, at_risk_count=count, at_risk_bytes=size))

    def _differs_from_advertised(self, own: Member) -> bool:
        """Whether a row differs from the advertised one by more than a small change in disk usage."""
        advertised = self._advertised
        if own == advertised:
            return False
        # Writers use a full disk's figure to decide how much history to delete, so that figure is more exact.
        share = USED_SHARE if own.accepting else USED_SHARE / 10
        if abs(own.used_bytes - advertised.used_bytes) > share * own.capacity_bytes:
            return True
        return replace(own, used_bytes=advertised.used_bytes) != advertised

    def on_commit_failed(self, batch: Batch) -> None:
        """Repeat an advertisement whose commit has failed, unless a later one has replaced it."""
        if self._advertised in batch.rows.members:
            self.advertise_again()

    def on_received(self, row: Member) -> None:
        """Advertise our row again if a peer has sent one with a higher sequence number, from an earlier run."""
        if row.seq > self._live.own.seq:
            self.advertise_again()

    def advertise_again(self) -> None:
        """Mark the advertised row as outdated, although no field has changed."""
        self._advertised = replace(self._advertised, seq=0)

    def for_handshake(self) -> Member:
        """Return our row with the usage figures that were advertised under its sequence number."""
        return replace(
            self._live.own,
            used_bytes=self._advertised.used_bytes,
            at_risk_count=self._advertised.at_risk_count,
            at_risk_bytes=self._advertised.at_risk_bytes,
        )
