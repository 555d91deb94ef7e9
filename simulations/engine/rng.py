"""Seeded random numbers that are fast enough for thousands of nodes."""

from random import Random


def between(random: Random, low: int, high: int) -> int:
    """Return the same number as `random.randint(low, high)`, without its four calls and their checks."""
    span = high - low + 1
    bits = span.bit_length()
    value = random.getrandbits(bits)
    while value >= span:
        value = random.getrandbits(bits)
    return low + value
