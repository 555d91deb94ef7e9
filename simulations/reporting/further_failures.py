"""What further deaths would lose: the arithmetic of a fleet that has just lost machines.

Until copies are made again, every durable artifact has copies on so many of the machines that are left. If `d` more of
these `m` die, an artifact with `c` copies is lost when all its holders are among the dead: in C(m - c, d - c) of the
C(m, d) ways in which they can be drawn. Summed over all artifacts this is what is lost on average; those with at most
`d` copies are the most that can be lost. What a shared root holds outlives its machines and is in no danger.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from math import comb

from protocol.values import Record, State
from simulations.checks.oracle import Oracle

DEATHS = (1, 2, 3)  # more at once is another storm


@dataclass(frozen=True, slots=True)
class FurtherFailure:
    """If so many more machines died at that moment: what would be lost on average, and at most."""

    deaths: int
    lost_mean: float
    lost_most: int


@dataclass(frozen=True, slots=True)
class Copies:
    """How many durable artifacts had how many copies on the machines that were left at a moment."""

    machines: int
    artifacts: tuple[tuple[int, int], ...]  # (copies, artifacts), fewest copies first

    def perils(self) -> tuple[FurtherFailure, ...]:
        return tuple(self._further_failure(deaths) for deaths in DEATHS if deaths <= self.machines)

    def _further_failure(self, deaths: int) -> FurtherFailure:
        endangered = [(copies, count) for copies, count in self.artifacts if copies <= deaths]
        mean = sum(count * _chance(self.machines, deaths, copies) for copies, count in endangered)
        return FurtherFailure(deaths, round(mean, 4), sum(count for _, count in endangered))


def _chance(machines: int, deaths: int, copies: int) -> float:
    """That all holders are among the dead."""
    return comb(machines - copies, deaths - copies) / comb(machines, deaths)


def count_copies(oracle: Oracle) -> Copies:
    """Of every durable artifact that is still somewhere and that no rule lets go."""
    left = [store for store in oracle.distinct_stores() if not store.gone]
    mortal = [store for store in left if not store.shared]
    found: Counter[int] = Counter()
    for record in _durable(oracle):
        holders = [store for store in left if store.holds(record.digest)]
        if holders and not any(store.shared for store in holders):
            found[len(holders)] += 1
    return Copies(len(mortal), tuple(sorted(found.items())))


def _durable(oracle: Oracle) -> list[Record]:
    newest = [oracle.newest_with(promise) for promise in oracle.promises.values()]
    live = [record for record in newest if record.state is State.LIVE and not oracle.superseded(record)]
    return [record for record in live if oracle.copies(record) >= oracle.needed(record)]
