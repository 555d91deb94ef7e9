"""Draws a rental's uplink, holders and backlog from a seed, for simulated and real final flushes."""

from dataclasses import dataclass
from random import Random

from protocol.chunks import CHUNK_BYTES

GRACE_SECONDS = 25
LOAD = 0.8  # the backlog's share of what the uplink carries in the grace period
FILES_MAX = 200  # the last file takes the rest


@dataclass(frozen=True)
class Rental:
    bits_per_second: int
    is_behind_nat: bool
    holders: int
    head_start_ms: int  # from the last write to the signal, so that ordinary transfers already run
    sizes: tuple[int, ...]


def draw_rental(seed: int) -> Rental:
    random = Random(seed)
    megabits = random.choice((2, 100, *(2 * 50 ** random.random() for _ in range(4))))
    total = left = int(LOAD * GRACE_SECONDS * megabits * 1e6 / 8)
    games = (5_000, 20_000, 60_000)
    choices = random.choice(
        ((total,), (total // 2,), (total // 7,), games, (300_000, 900_000), (*games, 400_000, total // 20, total // 4))
    )
    sizes: list[int] = []
    while left:
        size = min(left, random.choice(choices)) if len(sizes) < FILES_MAX else left
        sizes.append(size - size % CHUNK_BYTES or size)  # the simulator sends whole chunks of a large file
        left -= sizes[-1]
    head_start_ms = random.choice((0, 300, 1_000, 3_000))
    return Rental(int(megabits * 1e6), random.random() < 0.6, random.randint(1, 4), head_start_ms, tuple(sizes))
