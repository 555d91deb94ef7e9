"""Estimates what further machine failures would lose before repair is complete.

If `d` of the `m` remaining machines die, an artifact with `c` copies is lost in C(m - c, d - c) of the C(m, d) cases.
The sum over all artifacts is the expected loss, and the number with at most `d` copies is the worst case. A shared root
outlives its machines, so its artifacts are not at risk.
"""

from collections import Counter
from dataclasses import dataclass
from math import comb

from protocol.values import Record, State
from simulations.checks.oracle import Oracle

DEATHS = (1, 2, 3)  # more simultaneous failures would be another storm


@dataclass(frozen=True, slots=True)
class FurtherFailure:
    """The expected and the largest number of lost artifacts if `deaths` more machines fail."""

    deaths: int
    lost_mean: float
    lost_most: int


@dataclass(frozen=True, slots=True)
class Copies:
    """How many replicated artifacts have each number of copies, on the machines that survived."""

    machines: int
    artifacts: tuple[tuple[int, int], ...]  # (copies, artifacts), fewest copies first

    def further_failures(self) -> tuple[FurtherFailure, ...]:
        return tuple(self._further_failure(deaths) for deaths in DEATHS if deaths <= self.machines)

    def _further_failure(self, deaths: int) -> FurtherFailure:
        endangered = [(copies, count) for copies, count in self.artifacts if copies <= deaths]
        mean = sum(count * _chance(self.machines, deaths, copies) for copies, count in endangered)
        return FurtherFailure(deaths, round(mean, 4), sum(count for _, count in endangered))


def _chance(machines: int, deaths: int, copies: int) -> float:
    """Return the probability that all holders are among the failed machines."""
    return comb(machines - copies, deaths - copies) / comb(machines, deaths)


def count_copies(oracle: Oracle) -> Copies:
    """Count the copies of every replicated artifact that still exists and that retention keeps."""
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
