"""Computes the sketch of a tensor or a dataset, which `floats` compares with the sketch in a checkpoint.

Two processors compute floats with different last digits. A hash cannot ignore those digits, even if the values are
rounded first, because some value is always close to a rounding boundary. So a sketch has a few sums of the values, with
fixed random factors. Rounding errors mostly cancel out in such a sum, and one changed value does not.
"""

from __future__ import annotations

import math
import struct
from base64 import b64decode, b64encode
from hashlib import sha256
from importlib import import_module
from typing import Any, NamedTuple

# Errors, as fractions of a typical value.
ERROR_MAX = 1e-4  # the sine of a large position loses three of float32's seven digits
USUAL_ERROR = 5e-6  # of a parameter; a step of fine-tuning changes it by more
FLIP_ERROR = 4e-5  # divided by a 16-bit type's epsilon, this is the share of values that may round the other way

# The numbers of sums. They are primes, so that a sum does not stay in one column.
TENSOR_SUMS = 31
DATA_SUMS = 251

PENDING_MAX = 1 << 20  # values of a dataset that are in memory at once
SCALES_MAX = 256  # further columns share one scale, as each takes half a millisecond
FRACTIONS_END = 2**24  # in float32; a larger value with a fraction is a float64, whose errors are far below 1
MANTISSA_BITS = (8, 11)  # of bfloat16 and float16
PRECISION_SAMPLE = 1024  # values that show which type they had


class Bounds(NamedTuple):
    """How far the sums of the same values may differ between two processors."""

    usual_error: float
    worst_error: float  # no sum has a larger error
    outliers: int  # the number of sums that may have more than the usual error


def sums_of(stored: dict[str, Any]) -> list[float]:
    """Decode the sums of a stored sketch."""
    return [value for (value,) in struct.iter_unpack("<f", b64decode(stored["sums"]))]


def half_epsilon(values: Any) -> float:
    """Return the precision of the 16-bit type that the values had, or 0. PEFT casts adapters to 16 bits and back."""
    fractions = values[values != values.round()][:PRECISION_SAMPLE]
    mantissas = import_module("numpy").frexp(fractions)[0]
    for bits in MANTISSA_BITS:
        scaled = mantissas * 2**bits
        fit_into_bits = (scaled % 1 == 0).all()
        need_last_bit = (scaled % 2).any()
        if fit_into_bits and need_last_bit:
            return 2.0 ** (1 - bits)
    return 0.0


class Sketch:
    """The sums of a tensor or a dataset, and a hash of all in it that must be equal.

    For a tensor, call `of_tensor`. For a dataset, call `add` with each part, and then `of_data`.
    """

    def __init__(self, size: int) -> None:
        self.exact = sha256()  # the caller adds everything that is not a float
        self._size = size
        self._sums: Any = 0.0
        self._count = 0
        self._epsilon = 0.0  # of the coarsest 16-bit type among the values
        self._integers = sha256()
        self._integer_count = 0
        self._pending: dict[object, list[Any]] = {}  # by column
        self._pending_count = 0

    def of_tensor(self, sample: list[float], usual_error: float) -> dict[str, Any]:
        """Return the sketch of one tensor."""
        values = self._hash_exact_values(import_module("numpy").array(sample))
        self._add_to_sums(values)
        sizes = abs(values)
        return self._stored(self._bounds(usual_error, typical=float(sizes.mean()), largest=float(sizes.max())))

    def add(self, column: object, values: Any) -> None:
        """Add some floats of a dataset. Those of one column share their scale."""
        has_own_scale = column in self._pending or len(self._pending) < SCALES_MAX
        self._pending.setdefault(column if has_own_scale else None, []).append(values)
        self._pending_count += len(values)
        if self._pending_count > PENDING_MAX:
            self._flush()

    def of_data(self) -> dict[str, Any]:
        """Return the sketch of all that was added. It is empty if the dataset has no floats."""
        self._flush()
        if not self._count:
            return {}
        return self._stored(self._bounds(ERROR_MAX, typical=1, largest=1))  # `_flush` has scaled the values

    def _flush(self) -> None:
        """Sum the pending values. Large ones count by their logarithm, or they would hide a change of the others."""
        for parts in self._pending.values():
            numpy = import_module("numpy")
            values = self._hash_exact_values(numpy.concatenate(parts).astype(float))
            sizes = abs(values)
            scale = max(min(sizes.mean(), 1), numpy.quantile(sizes, 0.25)) or 1
            scaled = numpy.arcsinh(values / scale)
            self._add_to_sums(numpy.append(scaled, math.log(scale)))
        self._pending.clear()
        self._pending_count = 0

    def _hash_exact_values(self, values: Any) -> Any:
        """Hash the values that have no rounding errors, and note the precision. Returns them with 0 for NaN and inf."""
        numpy = import_module("numpy")
        is_finite = numpy.isfinite(values)
        self.exact.update(is_finite.tobytes() + numpy.nan_to_num(values[~is_finite]).tobytes())
        values = numpy.where(is_finite, values, 0.0)
        self._epsilon = max(self._epsilon, half_epsilon(values))
        if (values == values.round()).all() or abs(values).min() > FRACTIONS_END:  # such as ids or times
            self._integers.update((values.round() + 0.0).tobytes())  # the addition drops the sign of -0
            self._integer_count += len(values)
        return values

    def _add_to_sums(self, values: Any) -> None:
        """Add each value to one sum. NumPy never changes the numbers of `RandomState` (see its docstring)."""
        numpy = import_module("numpy")
        factors = numpy.random.RandomState(self._count % 2**32).uniform(-1, 1, len(values))
        factors += numpy.sign(factors) / 2  # a factor near 0 would hide its value
        positions = numpy.arange(self._count, self._count + len(values)) % self._size
        self._sums += numpy.bincount(positions, values * factors, self._size)
        self._count += len(values)

    def _bounds(self, usual_error: float, typical: float, largest: float) -> Bounds:
        """Estimate the errors of the sums from a value's relative error, and the sizes of the values."""
        sum_count = min(self._count, self._size)
        terms = self._count / sum_count  # in one sum
        spread = typical * math.sqrt(terms)  # independent errors grow with the root of their number
        worst_error = ERROR_MAX * spread
        outliers = sum_count // 2
        if self._epsilon:
            # Rounding to 16 bits removes most errors, and enlarges the few others to a whole digit.
            flips = terms * FLIP_ERROR / self._epsilon  # in one sum
            worst_error += self._epsilon * (2 * largest + typical * math.sqrt(flips))
            sums_with_a_flip = round(sum_count * (1 - math.exp(-flips)))
            outliers = min(outliers, 3) + sums_with_a_flip
        return Bounds(usual_error * spread, worst_error, outliers)

    def _stored(self, bounds: Bounds) -> dict[str, Any]:
        sums = self._sums[: self._count]
        return {
            "exact": self.exact.hexdigest()[:16],
            "integers": {str(self._integer_count): self._integers.hexdigest()[:8]},
            "sums": b64encode(struct.pack(f"<{len(sums)}f", *sums)).decode(),
            "bounds": list(bounds),
        }
