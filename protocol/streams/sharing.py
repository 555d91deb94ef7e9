"""Builds the events with which one host adds its share of a checkpoint."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from protocol.clock import COUNTER_BITS, saved_stamp, stamp_ms
from protocol.composites import (
    NEEDS,
    PARTS_MAX,
    Meta,
    Numbers,
    Position,
    index_name,
    is_index,
    part_name,
    retirement_name,
)
from protocol.effects import Source
from protocol.errors import Code, SporeError
from protocol.events import Put
from protocol.holds import Cause
from protocol.names import check_name, short_hash
from protocol.placement.lanes import filter_of
from protocol.shares.records import HOST_NUMBERS, InvalidShareError, Job, Share, host_of, is_shared
from protocol.shares.saves import (
    ANCESTRY,
    CAUSE,
    GENERATION,
    GENERATION_MAX,
    JOB_MS,
    JOB_SAVES,
    TRAINED,
    WATCH_GENERATION,
    Save,
)
from protocol.streams import save_order
from protocol.streams.view import StreamView
from protocol.streams.writer import MODE, MissingPartsError, TooManyPartsError
from protocol.values import JOB_NODES, LANE, ROTATED_MARK, SAVED, STAND_IN, Digest, number_in, text_in

NEEDS_CHARACTERS_MAX, ON_DISK_DIGITS_MAX = 100, 300  # a record's metadata also has the ranks and the job's nodes
SMALL_BYTES = 1 << 20  # such a part goes to the first lane, where equal ones meet and cost no downlink much
SLACK_MS_MIN, SLACK_MS_MAX = 1_000, 60_000  # the differences between hosts' clocks and writes that one save may have


class RetiredSaveError(SporeError):
    """The save was deleted, or newer ones have replaced it."""

    code = Code.DELETED


def series_key(name: str) -> str:
    """Return the placement key of a checkpoint. All checkpoints in one directory go to the same stores."""
    return short_hash(name.rpartition("/")[0])


def on_disk_text(names: Collection[str]) -> str:
    """Return the `on_disk` of a share. A false positive keeps a save for longer."""
    return filter_of(names, ON_DISK_DIGITS_MAX)


def slack_ms(interval_ms: int | None, was_down: bool = False) -> int:
    """Return the `slack_ms` of a share, given the time since this host last saved under the same name, if it has.

    If its agent `was_down` meanwhile, that time may span any number of saves.
    """
    if was_down:
        return SLACK_MS_MIN
    return SLACK_MS_MAX if interval_ms is None else max(SLACK_MS_MIN, min(SLACK_MS_MAX, interval_ms // 2))


def next_count(view: StreamView, name: str, job: Job, last: int, share: Share) -> int:
    """Return the id for a host's next save of a name, if the hosts count their saves separately.

    A host that has missed a save skips the ids of those that were over before its share began.
    """
    while True:
        last += 1
        save = view.save(name, epoch := job.epoch(str(last)))
        others = [other for host, other in save.shares.items() if host != job.host] if save else []
        is_over = any(other.saved_ms + min(other.slack_ms, share.slack_ms) < share.began_ms for other in others)
        if not (is_over or view.ctx.current(retirement_name(name, epoch))):
            return last


class ShareWriter:
    """Writes one share. The caller posts the event of each `add`, awaits the answers, and then posts that of `index`.

    A second writer for the same job and save replaces the host's share. The two must not overlap.
    """

    def __init__(self, view: StreamView, name: str, job: Job, save: str, cause: str = "") -> None:
        """Raises InvalidShareError, InvalidNameError and RetiredSaveError.

        `cause` is a regression that the first host has seen: the job has not read its checkpoint, or had finished.
        """
        self._cause = cause
        self.view, self.name, self.job, self.epoch = view, name, job, job.epoch(save)
        check_name(index_name(name, Position(self.epoch, 0)))
        kind = view.ctx.kind(name)
        if kind is None or kind.namespace == "node":
            raise InvalidShareError(f"{name} cannot be written by several hosts; use a kind whose namespace is cluster")
        self.require_kept()
        known = view.save(name, self.epoch)
        own = {number: r for number, r in known.known.items() if host_of(r) == job.host} if known else {}
        if other := next((record.origin for record in own.values() if record.origin != view.ctx.node), ""):
            raise InvalidShareError(f"{other} is host {job.host} of this job already; give each host its own number")
        self._next = max(own, default=job.host * HOST_NUMBERS - 1) + 1
        self._numbers = {record.digest: number for number, record in own.items() if not is_index(record.name)}
        self._job_nodes = filter_of({*job.nodes, view.ctx.node})
        self._replaced = known.indexes.get(job.host) if known else None

    def require_kept(self) -> None:
        if self.view.ctx.current(retirement_name(self.name, self.epoch)) is not None:
            raise RetiredSaveError(f"this save of {self.name} was deleted, or newer ones have replaced it")

    def has(self, digest: Digest) -> bool:
        return digest in self._numbers

    def _allocate(self) -> Position:
        if self._next >= (self.job.host + 1) * HOST_NUMBERS or len(self._numbers) > PARTS_MAX:
            raise TooManyPartsError(f"this host's share of {self.name} has too many parts; split the checkpoint up")
        self._next += 1
        return Position(self.epoch, self._next - 1)

    def _meta(self, lane: int) -> Meta:
        return (STAND_IN, series_key(self.name)), (LANE, lane), (JOB_NODES, self._job_nodes)

    def lane_of(self, digest: Digest) -> int | None:
        """Return the lane in which this series already has some content, so that it is not stored in a second one."""
        sharers = filter(is_shared, self.view.ctx.catalog.sharers(digest))
        alike = [record for record in sharers if text_in(record.meta, STAND_IN) == series_key(self.name)]
        return number_in(min(alike, key=lambda record: record.order).meta, LANE) if alike else None

    def awaits_first_host(self, digest: Digest, size: int) -> bool:
        """Whether the first host may yet record this content. Its `add` should then be delayed for a moment."""
        if not self.job.host or size <= SMALL_BYTES or self.lane_of(digest) is not None:
            return False
        known = self.view.save(self.name, self.epoch)
        return known is None or 0 not in known.indexes

    def add(self, digest: Digest, blake3: Digest, size: int, source: Source) -> Put:
        """Return the event that adds a part. This node deletes its copy once the part is durable."""
        position, lane = self._allocate(), 0 if size <= SMALL_BYTES else self.lane_of(digest)
        self._numbers[digest] = position.number
        meta = (*self._meta(self.job.host if lane is None else lane), ROTATED_MARK)
        return Put(0, part_name(self.name, position), digest, blake3, size, MODE, source, meta=meta)

    def index(
        self,
        digest: Digest,
        blake3: Digest,
        size: int,
        source: Source,
        needs: Collection[Digest],
        share: Share,
        step_ms: int = 0,
    ) -> Put:
        """Return the event that commits the share. Raises RetiredSaveError and MissingPartsError.

        `step_ms` is how far the wall clock, which dates the share, is ahead of the core's clock.
        """
        self.require_kept()
        if missing := [each for each in needs if each not in self._numbers]:
            raise MissingPartsError(self.name, missing)
        numbers = Numbers.of(self._numbers[each] for each in needs)
        if len(str(numbers)) > NEEDS_CHARACTERS_MAX:  # few parts are spare, and the metadata must fit
            numbers = Numbers.of(self._numbers.values()).widened(NEEDS_CHARACTERS_MAX)
        job = self.job
        share = replace(share, job=job.id, hosts=job.hosts, world=job.world, ranks=str(Numbers.of(job.ranks)))
        saved = (
            saved_stamp(self._replaced) if self._replaced else self._ordered_ms(share.saved_ms, step_ms) << COUNTER_BITS
        )
        meta = (*share.meta(), (NEEDS, str(numbers)), (SAVED, saved), *self._meta(0))
        if not job.host:
            meta = (*meta, *self._ancestry(stamp_ms(saved)))
        return Put(0, index_name(self.name, self._allocate()), digest, blake3, size, MODE, source, meta=meta)

    def _ancestry(self, time_ms: int) -> Meta:
        """Return the fields with which the first host orders its save. An index that replaces another keeps them."""
        if self._replaced is not None:
            return tuple(field for field in self._replaced.meta if field[0] in ANCESTRY)
        view, run = self.view, save_order.run_of(self.name)
        known = view.saves_below(run)
        ancestry: Meta = ((GENERATION, save_order.next_generation(view.ctx, run, known, self.job.id, time_ms)),)
        if not save_order.is_run(run):
            return ancestry
        watch_generation = save_order.watch_generation(view.snapshots(run))
        ancestry += ((WATCH_GENERATION, watch_generation), *self._counts(known, time_ms))
        return (*ancestry, (CAUSE, str(self._cause))) if self._cause else ancestry

    def _counts(self, known: Sequence[Save], time_ms: int) -> Meta:
        """Count this save among those of its training and of its job, within its series."""
        series = save_order.series_name(self.name)
        earlier = (save for save in known if save.trained and save_order.series_name(save.name) == series)
        last = next(earlier, None)
        trained = 0
        job_saves = 0
        job_ms = time_ms
        if last is not None and last.terms.job == self.job.id:
            trained = last.trained
            job_saves = min(last.job_saves, GENERATION_MAX)
            job_ms = last.job_ms
        elif last is not None and self._cause != Cause.NOT_RESUMED:
            trained = last.trained
        return (TRAINED, min(trained, GENERATION_MAX) + 1), (JOB_SAVES, job_saves + 1), (JOB_MS, job_ms)

    def _ordered_ms(self, saved_ms: int, step_ms: int) -> int:
        """Return the time that orders a share in its generation: this host's, plus the lead of the clocks it has seen.

        A known share that is dated in the future was saved earlier, by a faster clock, so this one must rank above it.
        The host keeps that lead for the job's other saves, which may be recorded in any order.
        """
        ctx, saved_ms = self.view.ctx, min(saved_ms, self.view.ctx.now_ms)
        leads, dates = [], []
        for index in self.view.shares_beside(self.name):
            share, date_ms = Share.of(index), stamp_ms(saved_stamp(index))
            if share is not None and (share.job != self.job.id or host_of(index) == self.job.host):
                dates.append(date_ms)
                leads += [max(0, date_ms - share.saved_ms)] if share.job == self.job.id else []
        if step_ms < 0:  # after a step forward, the limit of `now_ms` has corrected the time
            steady_ms = min(saved_ms - step_ms, ctx.now_ms)
            leads.append(stamp_ms(ctx.clock.stamp_at(steady_ms)) - saved_ms)
        lead_ms = max(leads, default=stamp_ms(ctx.clock.stamp_at(saved_ms)) - saved_ms)
        return max([saved_ms + lead_ms, *(date_ms + 1 for date_ms in dates if date_ms > ctx.now_ms + lead_ms)])
