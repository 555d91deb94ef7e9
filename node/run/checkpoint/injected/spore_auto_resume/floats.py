"""Recognizes the floats that another processor has computed with other last digits.

A hash cannot do that, even of rounded values, because some value is always close to a rounding boundary. So a label
has a sketch for each hash that covers floats: a few sums with fixed random factors. Rounding errors mostly cancel out
in such a sum, and one changed value does not.
"""

from __future__ import annotations

import math
import re
import struct
from base64 import b64decode, b64encode
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from importlib import import_module
from typing import Any

from .identity import computed_numbers, digest
from .labels import Label

# Errors, as fractions of a typical value.
ERROR_MAX = 1e-4  # the sine of a large position loses three of float32's seven digits
USUAL_ERROR = 5e-6  # of a parameter; a step of fine-tuning changes it by more
FLIP_ERROR = 4e-5  # divided by a 16-bit type's epsilon, this is the share of values that may round the other way

# Primes, so that a sum does not stay in one column.
TENSOR_SUMS = 31
DATA_SUMS = 251
PENDING_MAX = 1 << 20  # values of a dataset that are in memory at once
SCALES_MAX = 256  # further columns share one scale, as each takes half a millisecond
FRACTIONS_END = 2**24  # in float32; a larger value with a fraction is a float64, whose errors are far below 1

_DECIMAL = re.compile(r"(?<![^\s'=\[])-?[0-9]+\.[0-9]+(?:e[-+][0-9]+)?(?![^\s'\]\\])")
_COMPUTED = re.compile(r"[1-9](\.?[0-9]){6}")  # has more digits than people type

noted: dict[str, dict[str, Any]] = {}  # the sketches of the call that is being described, by the exact description


def half_epsilon(values: Any) -> float:
    """Return the precision of the 16-bit type that the values had, or 0. PEFT casts adapters to 16 bits and back."""
    mantissas = import_module("numpy").frexp(values[values != values.round()][:1024])[0]
    for bits in (8, 11):
        if (mantissas * 2**bits % 1 == 0).all() and (mantissas * 2**bits % 2).any():
            return 2.0 ** (1 - bits)
    return 0.0


class Sketch:
    """The sums of a tensor or a dataset, and a hash of all in it that must be equal."""

    def __init__(self, size: int) -> None:
        self.exact = sha256()
        self._size = size
        self._sums: Any = 0.0
        self._count = 0
        self._epsilon = 0.0
        self._integers = sha256()
        self._integer_count = 0
        self._pending: dict[object, list[Any]] = {}
        self._pending_count = 0

    def _finite(self, values: Any) -> Any:
        """Note the values' precision, and hash those that are not the result of rounding."""
        numpy = import_module("numpy")
        is_finite = numpy.isfinite(values)
        self.exact.update(is_finite.tobytes() + numpy.nan_to_num(values[~is_finite]).tobytes())
        values = numpy.where(is_finite, values, 0.0)
        self._epsilon = max(self._epsilon, half_epsilon(values))
        if (values == values.round()).all() or abs(values).min() > FRACTIONS_END:  # such as ids or times
            self._integers.update((values.round() + 0.0).tobytes())  # the addition drops the sign of -0
            self._integer_count += len(values)
        return values

    def _sum(self, values: Any) -> None:
        """Add each value to one sum. NumPy never changes the numbers of `RandomState` (see its docstring)."""
        numpy = import_module("numpy")
        factors = numpy.random.RandomState(self._count % 2**32).uniform(-1, 1, len(values))
        factors += numpy.sign(factors) / 2
        positions = numpy.arange(self._count, self._count + len(values)) % self._size
        self._sums += numpy.bincount(positions, values * factors, self._size)
        self._count += len(values)

    def add(self, column: object, values: Any) -> None:
        """Add some floats of a dataset. Those of one column share their scale."""
        has_own_scale = column in self._pending or len(self._pending) < SCALES_MAX
        self._pending.setdefault(column if has_own_scale else None, []).append(values)
        self._pending_count += len(values)
        if self._pending_count > PENDING_MAX:
            self._flush()

    def _flush(self) -> None:
        """Sum the pending values. Large ones count by their logarithm, or they would hide a change of the others."""
        for parts in self._pending.values():
            numpy = import_module("numpy")
            values = self._finite(numpy.concatenate(parts).astype(float))
            sizes = abs(values)
            scale = max(min(sizes.mean(), 1), numpy.quantile(sizes, 0.25)) or 1
            self._sum(numpy.append(numpy.arcsinh(values / scale), math.log(scale)))
        self._pending.clear()
        self._pending_count = 0

    def of_data(self) -> dict[str, Any]:
        """Return the sketch of all that was added."""
        self._flush()
        return self._stored(ERROR_MAX, 1, 1) if self._count else {}

    def of_tensor(self, sample: list[float], usual_error: float) -> dict[str, Any]:
        """Return the sketch of one tensor."""
        values = self._finite(import_module("numpy").array(sample))
        self._sum(values)
        return self._stored(usual_error, float(abs(values).mean()), float(abs(values).max()))

    def _stored(self, usual_error: float, typical: float, largest: float) -> dict[str, Any]:
        """Add the bounds. Rounding to 16 bits removes most errors, and enlarges the few others to a whole digit."""
        sums = self._sums[: self._count]
        terms = self._count / len(sums)
        spread = typical * math.sqrt(terms)
        worst = ERROR_MAX * spread
        outliers = len(sums) // 2
        if self._epsilon:
            flips = terms * FLIP_ERROR / self._epsilon  # in one sum
            worst += self._epsilon * (2 * largest + typical * math.sqrt(flips))
            outliers = min(outliers, 3) + round(len(sums) * (1 - math.exp(-flips)))
        return {
            "exact": self.exact.hexdigest()[:16],
            "integers": {str(self._integer_count): self._integers.hexdigest()[:8]},
            "sums": b64encode(struct.pack(f"<{len(sums)}f", *sums)).decode(),
            "bounds": [usual_error * spread, worst, outliers],
        }


def note_setting(described: str, plain: object) -> str:
    """Keep the decimals of a setting if the script has computed one, such as the data's mean. Returns `described`."""
    text = ascii(plain)
    decimals = [each for each in _DECIMAL.findall(text) if each in computed_numbers]
    if any(map(_COMPUTED.search, decimals)):
        rest = _DECIMAL.sub(lambda found: " # " if found[0] in computed_numbers else found[0], text)
        noted[described] = {"exact": digest(rest.split()), "decimals": decimals}
    return described


def take(label: Label) -> dict[str, dict[str, Any]]:
    """Return the sketches for a call that has just been described, and forget them."""
    described = [*label.essentials.values(), *label.details.values(), *label.weights]
    sketches = {each: noted[each] for each in described if noted.get(each)}
    noted.clear()
    computed_numbers.clear()
    return sketches


def _is_same_decimal(saved: str, current: str) -> bool:
    is_computed = _COMPUTED.search(f"{saved} {current}")
    is_close = math.isclose(float(saved), float(current), rel_tol=ERROR_MAX if is_computed else 0)
    return is_close and abs(float(saved) - float(current)) < 1  # the times of one day share their first five digits


def _is_close(saved: dict[str, Any], current: dict[str, Any]) -> bool:
    if saved["exact"] != current["exact"]:
        return False
    if "decimals" in current:
        return all(map(_is_same_decimal, saved["decimals"], current["decimals"]))
    if current.get("draw") and current["draw"] == saved.get("draw"):
        return True
    if saved["integers"].keys() == current["integers"].keys() and saved["integers"] != current["integers"]:
        return False
    sums = [struct.iter_unpack("<f", b64decode(each["sums"])) for each in (saved, current)]
    errors = [abs(before - now) for (before,), (now,) in zip(*sums)]
    usual, worst, outliers = map(min, saved["bounds"], current["bounds"])
    return bool(max(errors) <= worst and sum(error > usual for error in errors) <= outliers)


def aligned(saved: Label, call: Label) -> Label:
    """Return an earlier label with the call's description of each value that differs only because of the hardware."""

    def align(before: str, now: str) -> str:
        with suppress(KeyError, TypeError, ValueError, struct.error):  # a sketch is missing or damaged
            sketch = call.sketches[now]
            has_same_seed = "seed" in sketch and before.endswith(f"/{sketch['seed']}")  # all that 0.5.0 has stored
            if before == now or has_same_seed or _is_close(saved.sketches[before], sketch):
                return now
        return before

    return replace(
        saved,
        essentials={name: align(each, call.essentials.get(name, "")) for name, each in saved.essentials.items()},
        details={name: align(each, call.details.get(name, "")) for name, each in saved.details.items()},
        weights=[*map(align, saved.weights, call.weights), *saved.weights[len(call.weights) :]],
    )
