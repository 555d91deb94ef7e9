"""The length of every long check. `TEST_LENGTH=0.1` runs a tenth of its kills, seeds, nodes or mutants."""

import os
from collections.abc import Sequence

VARIABLE = "TEST_LENGTH"
LENGTH = float(os.environ.get(VARIABLE) or 1)
RELEASE_LENGTH = 0.1


def scaled(count: int, least: int = 1) -> int:
    return max(least, round(count * LENGTH))


def sampled[Case](cases: Sequence[Case]) -> list[Case]:
    """Return evenly spaced cases, beginning with the first."""
    count = min(len(cases), scaled(len(cases)))
    return [cases[number * len(cases) // count] for number in range(count)]
