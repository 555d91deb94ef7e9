"""Describes the weights with which a training call begins, and tells random initial values from all others.

A model or a new head that is initialized without a seed has other values in each attempt, and is still the same
training. So this module notes a few values of each random initialization. Every other tensor must have the same values,
wherever they came from: a file, the Hub, or an earlier stage of the script.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any, NamedTuple

DRAW_VALUES = 32  # that are noted of each initialization
DRAWS_MAX = 4096  # of one size; a sweep initializes models without end
SCALED_VALUES_MIN = 8  # fewer values may be proportional by chance
CHOSEN_SEED_MAX = 2**32  # NumPy's limit. A seed that torch draws by itself has 53 or 64 bits.

_INITIALIZER = re.compile(r"init|reset|normal_|uniform_")


class Draw(NamedTuple):
    """A random initialization of one tensor."""

    distribution: str
    seed: int | None
    values: list[float]


_draws: dict[int, deque[Draw]] = defaultdict(lambda: deque(maxlen=DRAWS_MAX))  # by the tensor's size
_generator_state = bytearray()  # at the last initialization or new parameter


def patch(torch: Any) -> None:
    """Observe the functions in which those of torch/nn/init.py end. `erfinv_` completes a truncated normal."""
    with suppress(AttributeError):  # an unknown version, whose random weights then count as different
        for name in ("normal_", "uniform_", "erfinv_"):
            setattr(torch.Tensor, name, _observed(torch, getattr(torch.Tensor, name)))
        torch.nn.init.orthogonal_ = _observed(torch, torch.nn.init.orthogonal_)
        torch.nn.modules.module.register_module_parameter_registration_hook(_on_new_parameter)
        torch.nn.modules.module.register_module_buffer_registration_hook(_on_new_parameter)


def _observed(torch: Any, original: Any) -> Callable[..., Any]:
    """Wrap a function that fills a tensor. Noise in a training step is not noted, because that waits for the GPU."""
    is_compiling = getattr(getattr(torch, "compiler", None), "is_compiling", bool)

    @wraps(original)
    def fill(*positional: Any, **named: Any) -> Any:
        tensor = original(*positional, **named)
        if not is_compiling():
            with suppress(Exception):
                caller = sys._getframe(1).f_code
                if tensor.requires_grad or "data" in caller.co_names or _INITIALIZER.search(caller.co_name):
                    numbers = [each for each in (*positional, *named.values()) if isinstance(each, (int, float))]
                    _has_drawn()
                    _note(tensor, " ".join([original.__name__, *map("{:.4g}".format, numbers)]))
        return tensor

    return fill


def _on_new_parameter(_module: Any, _name: str, parameter: Any) -> None:
    """Note a parameter such as `Parameter(torch.randn(8))`, for which the generator has just advanced."""
    with suppress(Exception):
        if _has_drawn():
            _note(parameter, "parameter")


def _has_drawn() -> bool:
    """Whether torch's generator has produced numbers since the last call. Seeding it produces none."""
    torch = sys.modules["torch"]
    state = torch.get_rng_state()
    before = bytes(_generator_state)
    _generator_state[:] = state.tolist()
    unused = torch.Generator().manual_seed(torch.initial_seed()).get_state()
    return _generator_state != before and not state.equal(unused)


def _note(tensor: Any, distribution: str) -> None:
    values = sample(tensor, DRAW_VALUES)
    if len(set(values)) > len(values) // 2:  # a constant is not random
        _draws[tensor.numel()].appendleft(Draw(distribution, chosen_seed(), values))


def chosen_seed() -> int | None:
    """Return the seed that the script has given to torch, or None if it has not chosen one."""
    seed: int = sys.modules["torch"].initial_seed()
    return seed if seed < CHOSEN_SEED_MAX else None


def sample(tensor: Any, count: int) -> list[float]:
    """Return about `count` evenly spaced values of a tensor, or none if it is lazy, sharded or of an unknown class."""
    is_plain = type(tensor).__name__ in ("Tensor", "Parameter", "Params4bit", "Int8Params")
    if not is_plain or tensor.is_meta or tensor.layout != sys.modules["torch"].strided:
        return []
    stride = tensor.numel() // count | 1  # an even one would often stay in one column
    return list(tensor.detach().reshape(-1)[::stride].tolist())


def _rounding_error(values: list[float]) -> float:
    """Return the precision of the narrowest type that holds the values. PEFT casts adapters to 16 bits and back."""
    torch = sys.modules["torch"]
    for dtype in (torch.bfloat16, torch.float16):
        if torch.tensor(values, dtype=dtype, device="cpu").tolist() == values:
            return float(2 * torch.finfo(dtype).eps)
    return 1e-6


def draw_of(tensor: Any) -> Draw | None:
    """Return the random initialization that a tensor still has. It may have been copied, cast or scaled since."""
    values = sample(tensor, DRAW_VALUES)
    if not any(values) or not tensor.is_floating_point():
        return None
    tolerance = _rounding_error(values)
    draws = _draws[tensor.numel()]
    for draw in [each for each in draws if each.values == values] or draws:
        ratios = sorted(value / drawn for value, drawn in zip(values, draw.values) if value and drawn)
        scale = ratios[len(ratios) // 2] if len(ratios) >= SCALED_VALUES_MIN else 1
        unchanged = sum(abs(ratio - scale) <= tolerance * abs(scale) for ratio in ratios)
        if unchanged > len(ratios) * 2 // 3:  # truncation replaces some values
            return draw
    return None
