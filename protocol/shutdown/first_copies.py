"""Gives the uplink to first copies during a flush, by pausing other transfers. It uses only measured progress.

Each artifact without a remote copy has one *leading* transfer. While a leader progresses, all other copies pause. If
the leaders cannot all finish in time, the less valuable ones pause too.

A slow holder looks like a slow uplink until another holder is tried. If no leader can finish, the copies of an artifact
therefore *race* for a moment, and the one that would finish first becomes the leader. A race costs
bandwidth, so none begins while the leaders could just finish at the rate that the uplink has sustained before.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from protocol.effects import MeasureSends, PauseSends, SetTimer
from protocol.errors import Reason
from protocol.events import SendsMeasured
from protocol.messages import BUSY
from protocol.replication.pending import PendingReplication
from protocol.shutdown.small_downloads import SmallDownloads
from protocol.transfers.outbound import SMALL_BYTES, Outbound, Outgoing
from protocol.values import NO_DIGEST, Digest, NodeId, Record

PLAN = "plan"  # the token of the timer
STEP_MS = 100  # the longest interval between measurements
RECENT_MS = 400  # a second, short period of measurement, so that offers soon grow to fill a fast uplink
TIMEOUT_MS_MAX = 2_000  # a transfer without progress for this long has stalled,
TIMEOUT_SHARE = 6  # or for this fraction of the flush, since a four-second notice cannot wait two
PATIENT_TIMES = 3  # the timeout's factor while other first copies use the link, or the last bytes are in a buffer
IDLE_SHARE = 4  # a download that is idle for this fraction of the timeout may need a piece from a paused one
NOISE = 1.2  # a rate that was measured over one timeout may be this many times too low,
NOISE_BYTES_PER_SECOND = 64 << 10  # and by this much more, because the kernel accepts data in steps of 64 KiB
BESIDE_BYTES = 256 << 10  # this much of small downloads runs beside large ones; more goes before them
STEADY_TIMES = 4  # a rate over this many timeouts needs no allowance for noise
RACE_TIMES = 3  # timeouts from one race to the next; without a notice, the interval also grows by this factor
ASSUMED_MS = 25_000  # without a notice, the leaders are expected to finish within the usual grace period


@dataclass(slots=True)
class Rate:
    """The recent speed of a byte counter. It is None until half of a period was measured."""

    bytes_per_second: int | None = None
    samples: deque[tuple[int, int]] = field(default_factory=deque)  # time and count

    def note(self, now_ms: int, count_bytes: int, period_ms: int) -> None:
        self.samples.append((now_ms, count_bytes))
        while len(self.samples) > 1 and now_ms - self.samples[1][0] >= period_ms:
            self.samples.popleft()
        since_ms, before_bytes = self.samples[0]
        if 2 * (now_ms - since_ms) >= period_ms:
            self.bytes_per_second = (count_bytes - before_bytes) * 1000 // (now_ms - since_ms)


@dataclass(slots=True, eq=False)
class Sending:
    """The measured progress of an offer that a peer has accepted."""

    offer: Outgoing
    left_bytes: int
    since_ms: int  # when it started, paused or resumed
    moved_ms: int
    rate: Rate = field(default_factory=Rate)
    is_first: bool = False  # it has an artifact without a remote copy
    is_paused: bool = False
    is_stalled: bool = False

    @property
    def needed_ms(self) -> float:
        return self.left_bytes * 1000 / self.rate.bytes_per_second if self.rate.bytes_per_second else inf


class FirstCopies:
    def __init__(self, outbound: Outbound, worth: Callable[[PendingReplication], tuple[int, ...]]) -> None:
        self.ctx = outbound.ctx
        self.outbound = outbound
        self.worth = worth
        self.sending: dict[int, Sending] = {}  # by transfer
        self.timeout_ms = TIMEOUT_MS_MAX
        self.rate = 0  # the total of all transfers, in bytes per second
        self.best_rate = 0
        self.spare_bytes = inf  # what fits beside the running leaders; unlimited until they are seen not to fit
        self.leaders: list[Sending] = []
        self.hopeless: list[Sending] = []  # the leaders that cannot finish, unless a large one can
        self.raced_ms = 0  # when the last race began
        self._began_ms = 0
        self._deadline_ms = 0.0
        self._usual_rate = 1  # the total of all transfers, before the current race
        self._sustained_rate = 0  # the highest value of `_steady`
        self._total_bytes = 0
        self._total = Rate()
        self._recent = Rate()
        self._steady = Rate()
        self._measured: tuple[int, list[int]] = (0, [])  # the last request's time and transfers
        self._pause = PauseSends()
        self._small: dict[tuple[NodeId, Digest], SmallDownloads] = {}  # by route
        outbound.when_refused(self._on_refused)

    def _on_refused(self, peer: NodeId, record: Record, why: Reason, _: bool) -> None:
        if not self._deadline_ms or why != BUSY or record.size > SMALL_BYTES or self.outbound.members.is_hub(peer):
            return
        pending = self.outbound.backlog.open.get(record.key)
        if pending is not None and pending.own and not pending.receipts:
            now = self.ctx.now_ms
            self._small.setdefault((peer, NO_DIGEST), SmallDownloads(now, now)).add(record)

    def step(self, deadline_ms: float) -> None:
        """Ask for a measurement if one is due. The deadline is 0 without a flush, and infinite without a notice."""
        now = self.ctx.now_ms
        if deadline_ms != self._deadline_ms:
            self._deadline_ms = deadline_ms
            self.timeout_ms = timeout_ms(deadline_ms - now)
            self._began_ms = now
            self.rate = self.best_rate = self._sustained_rate = 0
            self._total, self._recent, self._steady = Rate(), Rate(), Rate()
        offers = self._offers()
        measured_ms, transfers = self._measured
        if transfers != list(offers) or ((offers or self._small) and now - measured_ms >= STEP_MS):
            self._measured = (now, list(offers))
            downloads = [offer.route for offer in offers.values() if offer.fetching]
            self.ctx.emit(MeasureSends((*downloads, *self._small)))
            self.ctx.emit(SetTimer(PLAN, now + STEP_MS))

    def _offers(self) -> dict[int, Outgoing]:
        """Return the offers whose data is being sent during a flush."""
        offers = self.outbound.offers() if self._deadline_ms else ()
        return {offer.transfer: offer for offer in offers if offer.uses_uplink}

    def on_measured(self, event: SendsMeasured) -> None:
        self._note_progress(event)
        self.leaders = self._leaders()
        leaders = self._fitting(self.leaders)
        small = [] if any(each.offer.uploading for each in leaders) else list(self._small)
        times = (self.ctx.now_ms, self._left_ms(), self.timeout_ms)
        small_leader = [route for route in small if self._small[route].is_in_time(*times)][:1]
        if any(self._small[route].left_bytes > BESIDE_BYTES for route in small_leader):
            leaders = []
        running = {each.offer.transfer for each in leaders}
        is_evacuating = self.outbound.held
        sends = self.sending.values()
        sends_own = is_evacuating and any(not (each.offer.asked or each.is_stalled) for each in sends)
        for transfer, each in self.sending.items():
            must_wait = bool(leaders or small_leader) or (sends_own and each.offer.asked)
            is_paused = must_wait and transfer not in running and not each.is_stalled
            if is_paused != each.is_paused:
                each.is_paused, each.since_ms = is_paused, self.ctx.now_ms
                each.rate.samples.clear()
        if self._is_exclusive(leaders, bool(small_leader)):
            routes = [each.offer.route for each in sends if not each.is_paused]
            pause = PauseSends((*routes, *(small_leader or small)), all_but=True)
        else:
            uploads = [each.offer for each in sends if each.is_paused and each.offer.uploading]
            pause = PauseSends(tuple(offer.route for offer in uploads if is_evacuating or not offer.asked))
        if pause != self._pause:
            self._pause = pause
            self.ctx.emit(pause)

    def _note_progress(self, event: SendsMeasured) -> None:
        now = self.ctx.now_ms
        uploads, downloads = dict(event.left_bytes), dict(event.served_bytes)
        before, self.sending = self.sending, {}
        moving: set[NodeId] = set()
        for transfer, offer in self._offers().items():
            offer.left_bytes = uploads.get(transfer, max(0, offer.left_bytes - downloads.get(offer.route, 0)))
            each = self.sending[transfer] = before.pop(transfer, Sending(offer, offer.left_bytes, now, now))
            if offer.left_bytes < each.left_bytes or downloads.get(offer.route):
                self._total_bytes += 0 if each.is_paused else each.left_bytes - offer.left_bytes
                each.left_bytes = offer.left_bytes
                moving.add(offer.peer)  # TCP can starve one of several connections for seconds
        self._total_bytes += sum(each.left_bytes for each in before.values() if each.offer.arrived)
        for route, small in list(self._small.items()):
            small.note(downloads.get(route, 0), self.outbound.backlog)
            self._total_bytes += downloads.get(route, 0)
            if not (small.keys and self._deadline_ms):
                del self._small[route]
        self._total.note(now, self._total_bytes, self.timeout_ms)
        self._steady.note(now, self._total_bytes, STEADY_TIMES * self.timeout_ms)
        self._recent.note(now, self._total_bytes, RECENT_MS)
        self.rate = max(self._total.bytes_per_second or 0, self._recent.bytes_per_second or 0)
        self.best_rate = max(self.best_rate, self.rate)
        self._sustained_rate = max(self._sustained_rate, self._steady.bytes_per_second or 0)
        firsts = [each for each in self.sending.values() if each.is_first and not each.is_paused]
        is_busy = any(2 * (now - each.moved_ms) < self.timeout_ms for each in firsts)
        for each in self.sending.values():
            times = PATIENT_TIMES if is_busy or not each.left_bytes else 1
            if each.is_paused or each.offer.peer in moving:
                each.moved_ms, each.is_stalled = now, False
            each.is_stalled |= now - each.moved_ms >= self.timeout_ms * times
            if not each.is_paused:
                each.rate.note(now, -each.left_bytes, self.timeout_ms)

    def _leaders(self) -> list[Sending]:
        """Choose one transfer for each artifact without a copy, or all of its transfers during a race."""
        is_racing = self.ctx.now_ms - self.raced_ms < self.timeout_ms
        syncing = [offer for offer in self.outbound.offers() if offer.arrived]
        arrived = {record.digest for offer in syncing for record in offer.records}
        covered: set[Digest] = set()
        leaders = []
        for each in sorted(self.sending.values(), key=self._rank):
            digests = {pending.record.digest for pending in self.without_copy(each.offer)} - arrived
            each.is_first = bool(digests)
            if not each.is_stalled and digests - covered:
                leaders.append(each)
                shares_pieces = each.offer.fetching and not self.outbound.held  # so each byte leaves about once
                covered.update(() if is_racing or shares_pieces else digests)
        return leaders

    def _rank(self, each: Sending) -> tuple[bool, float]:
        """Rank the copies of an artifact. TCP shares a full link unfairly, so only a speed above the usual counts."""
        return each.is_paused, each.left_bytes / max(self._usual_rate * NOISE, each.rate.bytes_per_second or 0)

    def without_copy(self, offer: Outgoing) -> list[PendingReplication]:
        """Return an offer's artifacts that were accepted here, and that neither a peer nor a bucket has."""
        backlog = self.outbound.backlog
        pending = filter(None, map(backlog.open.get, offer.keys))
        return [each for each in pending if each.own and not each.receipts and not backlog.backups.has(each.record)]

    def _fitting(self, leaders: list[Sending]) -> list[Sending]:
        """Return the most valuable leaders that can finish together. Start a race if no large one can."""
        now = self.ctx.now_ms
        if leaders and now - self.raced_ms < self.timeout_ms:
            return leaders
        self.spare_bytes, self.hopeless = inf, []
        rates = [each.rate.bytes_per_second or 0 for each in leaders if not each.is_paused]
        self._usual_rate = max(sum(rates), self._total.bytes_per_second or 1)
        has_notice = self._deadline_ms < inf
        left_ms = self._left_ms()
        most_bytes = (self._usual_rate * NOISE + NOISE_BYTES_PER_SECOND) * left_ms / 1000
        is_steady = all(now - each.since_ms >= STEADY_TIMES * self.timeout_ms for each in leaders)
        if is_steady:  # a holder that is only a little too slow must be replaced too
            most_bytes = min(most_bytes, max(self._usual_rate, self._steady.bytes_per_second or inf) * left_ms / 1000)
        is_measured = any(now - each.since_ms >= self.timeout_ms for each in leaders)
        if not is_measured or sum(each.left_bytes for each in leaders) <= most_bytes:
            return leaders
        self.spare_bytes = self._usual_rate * left_ms / 1000
        kept = []
        for each in sorted(leaders, key=lambda s: self.worth(self.without_copy(s.offer)[0])):
            if each.left_bytes <= self.spare_bytes or each.rate.bytes_per_second is None:
                kept.append(each)
                self.spare_bytes -= each.left_bytes
        if not (any(each.offer.large for each in kept) or (has_notice and self._may_recover(leaders))):
            self.hopeless = [each for each in leaders if each not in kept]
        interval_ms = RACE_TIMES * max(self.timeout_ms, 0 if has_notice else self.raced_ms - self._began_ms)
        if self.hopeless and now - self.raced_ms >= interval_ms and left_ms >= 2 * self.timeout_ms:
            self.raced_ms = now
        return (kept or [min(leaders, key=lambda each: each.left_bytes)]) if has_notice else leaders

    def _may_recover(self, leaders: list[Sending]) -> bool:
        """Whether the leaders finish if the earlier rate returns, but have no time to spare for a race."""
        needed_ms = sum(each.left_bytes for each in leaders) * 1000 / max(1, self._sustained_rate)
        return 0 <= self._left_ms() - needed_ms < self.timeout_ms

    def _left_ms(self) -> float:
        now = self.ctx.now_ms
        return self._deadline_ms - now if self._deadline_ms < inf else ASSUMED_MS - (now - self._began_ms) % ASSUMED_MS

    def _is_exclusive(self, leaders: list[Sending], has_small_leader: bool) -> bool:
        """Whether downloads and backups pause too.

        A permanent host that keeps running goes on serving them, and a bucket may be faster than a hopeless leader.
        Without a backup, a leader keeps the link while it could finish at the best rate. Resumed downloads would slow
        it down, so that it would stay hopeless after a passing drop.
        """
        may_end = self.outbound.held or self.outbound.members.own.ephemeral
        lately_ms = self.ctx.now_ms - self.timeout_ms // IDLE_SHARE
        has_backup = self.ctx.routing.allowed_external_storage
        possible_bytes = 0 if has_backup else self.best_rate * self._left_ms() / 1000
        promising = [each for each in leaders if each not in self.hopeless or each.left_bytes < possible_bytes]
        return may_end and (has_small_leader or any(s.offer.uploading or s.moved_ms > lately_ms for s in promising))


def timeout_ms(left_ms: float) -> int:
    """Return how long a flush with this much time waits for a silent peer."""
    return int(max(1, min(TIMEOUT_MS_MAX, left_ms / TIMEOUT_SHARE)))
