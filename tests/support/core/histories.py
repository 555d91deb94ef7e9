"""A member's core that hears of a run's snapshots from its peers, and gets control records from the run's guests."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from protocol import effects as f
from protocol import events as e
from protocol.clock import COUNTER_BITS
from protocol.composites import (
    AFTER,
    NEEDS,
    Meta,
    Numbers,
    Position,
    Retirement,
    index_name,
    part_name,
    position_of,
    retirement_name,
)
from protocol.guests.custody import SETTLE_MS
from protocol.scope import GuestScope
from protocol.shares.records import Share
from protocol.streams.order import snapshots_of
from protocol.streams.summary import Summary
from protocol.streams.trash import OBEYS_MARK
from protocol.values import LANE, NO_DIGEST, Record
from tests.support.core.cores import Bench, hello, holding, member, record

STREAM = "watch/run7"
SCOPE = GuestScope((), ("*/run7/*",), 10**9, "aa")
HOLDERS = ("gamma", "delta")


class Run:
    """The member alpha. gpu1 and gpu2 are guests of one token, and `other` is a guest of another."""

    def __init__(self, scope: GuestScope = SCOPE) -> None:
        self.alpha = Bench().boot().connect(*HOLDERS)
        self.view = self.alpha.core.streams
        self.alpha.told("gamma", member("other", role="guest:bb", ephemeral=True))
        for node in ("gpu1", "gpu2"):
            self.scanned(self.alpha.done(e.GuestUp(node, hello(node, (0, 0)), scope)))
        self._contents = 0
        self._numbers: dict[str, int] = {}
        self._parents: dict[str, Meta] = {}
        self.wait(1_000)

    def scanned(self, effects: list[f.Effect]) -> list[f.Effect]:
        for effect in effects:
            if isinstance(effect, f.Scan):
                effects += self.alpha.done(e.Scanned(effect.op, *self.alpha.catalog.scan(effect.after, effect.limit)))
        return effects

    def wait(self, ms: int = SETTLE_MS) -> None:
        self.scanned(self.alpha.tick(ms))
        self.alpha.compares(*HOLDERS)

    def settle(self) -> None:
        for _ in range(4):
            self.wait()

    def stored(self, name: str, origin: str, meta: Meta = (), age_ms: int = 0) -> Record:
        """Announce a record whose content both holders have just stored."""
        self._contents += 1
        self.alpha.now_ms += 1
        now_ms = self.alpha.now_ms
        made = record(name, self._contents, origin, now_ms - age_ms, meta=tuple(sorted(meta)))
        self.alpha.told("gamma", made, *(holding(node, self._contents, now_ms << COUNTER_BITS) for node in HOLDERS))
        return made

    def save(
        self, step: int, origin: str = "gpu1", after: Record | None = None, age_ms: int = 0, **stated: Any
    ) -> Record:
        """Add a durable snapshot with one part to its writer's epoch. The keywords are fields of its summary."""
        epoch = stated.pop("epoch", origin).encode().hex().rjust(16, "0")
        marks = (OBEYS_MARK,) if stated.pop("obeys", True) else ()
        number = self._numbers[epoch] = self._numbers.get(epoch, -2) + 2
        if after is not None:
            self._parents[epoch] = ((AFTER, str(position_of(after.name))),)
        self.stored(part_name(STREAM, Position(epoch, number)), origin, age_ms=age_ms)
        summary = Summary(line="first", save=self._contents, files=1, size=1_000, checkpoint=f"step-{step}", step=step)
        meta = (*replace(summary, **stated).meta(), (NEEDS, f"{number:x}"), *self._parents.get(epoch, ()), *marks)
        return self.stored(index_name(STREAM, Position(epoch, number + 1)), origin, meta, age_ms)

    def shared_save(self, step: int, origin: str = "gpu1") -> Record:
        """Add a durable save of a job that has one host."""
        name, epoch = f"{STREAM}/step-{step}", f"{self._contents:016x}"
        self.stored(part_name(name, Position(epoch, 0)), origin, ((LANE, 0),))
        share = Share("job", 1, 1, "0", saved_ms=self.alpha.now_ms, size=1_000, keep_last=1)
        return self.stored(index_name(name, Position(epoch, 1)), origin, (*share.meta(), (LANE, 0), (NEEDS, "0")))

    def says(self, guest: str, name: str, meta: Meta, **facts: Any) -> Record:
        """Send a control record from a guest."""
        self.alpha.now_ms += 1
        made = Record(name, self.alpha.now_ms << COUNTER_BITS, guest, NO_DIGEST, NO_DIGEST, 0, meta=tuple(sorted(meta)))
        made = replace(made, **facts)
        self.scanned(self.alpha.told(guest, made))
        return made

    def relays(self, guest: str, events: Iterable[e.Declare]) -> None:
        for event in events:
            self.says(guest, event.name, event.meta)

    def retires(self, last: Record, kept: Iterable[Record] = (), guest: str = "gpu1") -> Record:
        """Have a guest retire the epoch of a snapshot up to that snapshot, except some snapshots."""
        epoch, number = position_of(last.name)
        numbers = [position_of(index.name).number for index in kept]
        through = None if last.origin == guest else number
        stated = Retirement(number + 1, Numbers.of([*numbers, *(each - 1 for each in numbers)]), through)
        return self.says(guest, retirement_name(STREAM, epoch), stated.meta())

    def post(self, events: Iterable[e.Declare | e.Inherit]) -> None:
        for event in events:
            self.alpha.now_ms += 1
            self.alpha.done(event)

    def steps(self, stream: str = STREAM) -> list[int]:
        """Return the steps of the whole snapshots, the current one first."""
        return [Summary.of(index).step for index in snapshots_of(self.view, stream) if self.view.whole(index)]

    def records(self) -> int:
        return sum(len(self.alpha.catalog.below(kind, 10_000)) for kind in ("spore-part", "spore-index"))
