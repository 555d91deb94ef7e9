"""Generates normally distributed bf16 weights, and changed versions that simulate training."""

from __future__ import annotations

import numpy


def weights(size: int, seed: int = 0) -> bytes:
    values = numpy.random.default_rng(seed).standard_normal(size // 2, numpy.float32)
    values *= 0.02
    return values.view(numpy.uint16)[1::2].tobytes()  # bf16 is the upper half of a float32


def trained(before: bytes, seed: int = 1, share: float = 0.01) -> bytes:
    """Replace this share of the elements with random values. A real step changes only low bits, so this is harder."""
    chance = numpy.random.default_rng(seed)
    values = numpy.frombuffer(before, numpy.uint16).copy()
    places = chance.choice(len(values), int(len(values) * share), replace=False)
    values[places] ^= chance.integers(1, 1 << 16, len(places), numpy.uint16)
    return values.tobytes()
