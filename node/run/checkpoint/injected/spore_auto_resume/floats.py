"""Decides whether two descriptions of a value differ only because other hardware has computed its floats.

A label describes each setting, dataset and tensor by a string, which changes with the last digit of any float. So the
label also has a sketch for each such string. The sketch of a setting lists its decimals, and that of a tensor or a
dataset has sums (see `sketches`). `compare` judges one value, and `aligned` applies that to a whole label.
"""

from __future__ import annotations

import re
import struct
from dataclasses import replace
from enum import Enum
from typing import Any

from .identity import computed_numbers, digest
from .labels import Label
from .sketches import Bounds, sums_of

SETTING_ERROR_MAX = 8 * 2.0**-23  # eight float32 epsilons; another order of summation alone can cause more than three
DECAY_ERROR_MAX = 1e-4  # as a fraction of a setting's distance from 1

_DECIMAL = re.compile(r"(?<![^\s'=\[])-?[0-9]+\.[0-9]+(?:e[-+][0-9]+)?(?![^\s'\]\\])")  # a whole word, such as 0.25
_SEVEN_DIGITS = re.compile(r"[1-9](\.?[0-9]){6}")  # more than people type

noted: dict[str, dict[str, Any]] = {}  # the sketches of the call that is being described, by the exact description


class Match(Enum):
    """Why a saved value counts as the call's value."""

    EQUAL = "the descriptions are equal"
    SAME_DRAW = "the tensor was drawn with the same seed, from which each GPU draws other values"
    ROUNDING = "the floats differ only by rounding errors"


class Mismatch(Enum):
    """Why a saved value is another value than the call's."""

    NO_SKETCH = "the descriptions differ, and a sketch is missing or damaged"
    EXACT_PART = "a part that is not a float differs, such as a string or a length"
    TYPED_NUMBER = "a number differs that is too short to have been computed"
    COMPUTED_NUMBER = "a computed number differs by more than a rounding error"
    INTEGERS = "whole numbers differ, such as ids or times"
    LARGE_ERROR = "one sum differs by more than rounding can explain, as after an edit of one value"
    MANY_ERRORS = "too many sums differ a little, as after fine-tuning"


def note_setting(described: str, plain: object) -> str:
    """Note a setting's sketch if the script has computed a number in it, such as a mean. Returns `described`."""
    text = ascii(plain)
    decimals = [each for each in _DECIMAL.findall(text) if each in computed_numbers]
    if any(map(_SEVEN_DIGITS.search, decimals)):
        without_decimals = _DECIMAL.sub(lambda found: " # " if found[0] in computed_numbers else found[0], text)
        noted[described] = {"exact": digest(without_decimals.split()), "decimals": decimals}
    return described


def take(label: Label) -> dict[str, dict[str, Any]]:
    """Return the sketches for a call that has just been described, and forget them."""
    described = [*label.essentials.values(), *label.details.values(), *label.weights]
    sketches = {each: noted[each] for each in described if noted.get(each)}
    noted.clear()
    computed_numbers.clear()
    return sketches


def aligned(saved: Label, call: Label) -> Label:
    """Return an earlier label in which each value that matches the call's has the call's description.

    The other modules can then compare descriptions as plain strings.
    """

    def align(before: str, now: str) -> str:
        outcome = compare(saved, before, call, now)
        return now if isinstance(outcome, Match) else before

    essentials = {name: align(before, call.essentials.get(name, "")) for name, before in saved.essentials.items()}
    details = {name: align(before, call.details.get(name, "")) for name, before in saved.details.items()}
    paired_weights = list(map(align, saved.weights, call.weights))
    extra_weights = saved.weights[len(call.weights) :]
    return replace(saved, essentials=essentials, details=details, weights=paired_weights + extra_weights)


def compare(saved: Label, before: str, call: Label, now: str) -> Match | Mismatch:
    """Judge one value, which the saved label describes as `before`, and the call's label as `now`."""
    if before == now:
        return Match.EQUAL
    try:
        current = call.sketches[now]
        if "seed" in current and before.endswith(f"/{current['seed']}"):  # 0.5.0 stored the seed, and no sketch
            return Match.SAME_DRAW
        return _compare_sketches(saved.sketches[before], current)
    except (KeyError, TypeError, ValueError, struct.error):
        return Mismatch.NO_SKETCH


def _compare_sketches(saved: dict[str, Any], current: dict[str, Any]) -> Match | Mismatch:
    if saved["exact"] != current["exact"]:
        return Mismatch.EXACT_PART
    if "decimals" in current:
        return _compare_settings(saved["decimals"], current["decimals"])
    if current.get("draw") and current["draw"] == saved.get("draw"):
        return Match.SAME_DRAW
    # The key is the number of integers. It differs if a computed float was a whole number on one machine only.
    has_as_many_integers = saved["integers"].keys() == current["integers"].keys()
    if has_as_many_integers and saved["integers"] != current["integers"]:
        return Mismatch.INTEGERS
    return _compare_sums(saved, current)


def _compare_settings(saved_decimals: list[str], current_decimals: list[str]) -> Match | Mismatch:
    for before, now in zip(saved_decimals, current_decimals):
        is_computed = _SEVEN_DIGITS.search(f"{before} {now}")
        if not is_computed and float(before) != float(now):
            return Mismatch.TYPED_NUMBER
        if not _is_rounding_error(float(before), float(now)):
            return Mismatch.COMPUTED_NUMBER
    return Match.ROUNDING


def _is_rounding_error(before: float, now: float) -> bool:
    """Whether two computed settings differ by no more than the smallest of three limits."""
    last_digits = SETTING_ERROR_MAX * abs(now)
    share_of_decay = DECAY_ERROR_MAX * abs(1 - now)  # 0.9999999 decays ten times slower than 0.999999
    one_second = 1  # times that are minutes apart share their first seven digits
    return before == now or abs(before - now) < min(last_digits, share_of_decay, one_second)


def _compare_sums(saved: dict[str, Any], current: dict[str, Any]) -> Match | Mismatch:
    errors = [abs(before - now) for before, now in zip(sums_of(saved), sums_of(current))]
    bounds = Bounds(*map(min, saved["bounds"], current["bounds"]))  # the stricter of each pair
    is_within_bound = max(errors) <= bounds.worst_error
    if not is_within_bound:
        return Mismatch.LARGE_ERROR
    outliers = [each for each in errors if each > bounds.usual_error]
    if len(outliers) > bounds.outliers:
        return Mismatch.MANY_ERRORS
    return Match.ROUNDING
