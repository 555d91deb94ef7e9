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
from functools import partial, wraps
from typing import Any, NamedTuple

DRAW_VALUES = 32  # that are noted of each initialization
DRAWS_MAX = 4096  # of one size; a sweep initializes models without end
SCALED_VALUES_MIN = 8  # fewer values may be proportional by chance
REPEATED_VALUES_MAX = 2**26  # that are drawn again, which takes memory
CHOSEN_SEED_MAX = 2**32  # NumPy's limit. A seed that torch draws by itself has 53 or 64 bits.

_INITIALIZER = re.compile(r"init|reset|normal_|uniform_")


class Draw(NamedTuple):
    """A random initialization of one tensor."""

    distribution: str
    seed: int | None
    values: list[float]
    signs: int


_draws: dict[int, deque[Draw]] = defaultdict(lambda: deque(maxlen=DRAWS_MAX))  # by the tensor's size
_generator_states: dict[int, Any] = {}  # by the seed, at the last initialization or new parameter
split_seeds: set[int] = set()  # of the generators that `random_split` has used


def patch(torch: Any) -> None:
    """Observe the functions in which those of torch/nn/init.py end. `erfinv_` completes a truncated normal."""
    with suppress(AttributeError):  # an unknown version, whose random weights then count as different
        for name in ("normal_", "uniform_", "erfinv_"):
            method = _observed(torch, getattr(torch.Tensor, name))
            method.__module__ = "torch"  # where pickle looks for it
            method.__qualname__ = f"Tensor.{name}"
            setattr(torch.Tensor, name, method)
        torch.nn.init.orthogonal_ = _observed(torch, torch.nn.init.orthogonal_)
        torch.nn.modules.module.register_module_parameter_registration_hook(partial(_on_new_parameter, torch))
        torch.nn.modules.module.register_module_buffer_registration_hook(partial(_on_new_parameter, torch))
        torch.utils.data.dataset.randperm = partial(_permute_for_split, torch.utils.data.dataset.randperm)


def _permute_for_split(original: Any, *positional: Any, **named: Any) -> Any:
    with suppress(Exception):
        split_seeds.add(named["generator"].initial_seed())
    return original(*positional, **named)


def _is_recording(torch: Any) -> bool:
    """Whether torch compiles or traces. An operation of spore would then enter the graph, or break a CUDA graph."""
    try:
        if hasattr(getattr(torch, "compiler", None), "is_compiling") and torch.compiler.is_compiling():
            return True
        is_capturing = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
        return bool(is_capturing or torch.jit.is_tracing() or torch._C._len_torch_dispatch_stack())
    except Exception:
        return True


def _observed(torch: Any, original: Any) -> Callable[..., Any]:
    """Wrap a function that fills a tensor. Noise in a training step is not noted, because that waits for the GPU."""

    @wraps(original)
    def fill(*positional: Any, **named: Any) -> Any:
        tensor = original(*positional, **named)
        if not _is_recording(torch):
            with suppress(Exception):
                caller = sys._getframe(1).f_code
                if tensor.requires_grad or "data" in caller.co_names or _INITIALIZER.search(caller.co_name):
                    numbers = [each for each in (*positional, *named.values()) if isinstance(each, (int, float))]
                    _state_before_draws(torch)
                    _note(tensor, " ".join([original.__name__, *map("{:.4g}".format, numbers)]))
        return tensor

    return fill


def _on_new_parameter(torch: Any, _module: Any, _name: str, parameter: Any) -> None:
    """Note the values that a `Parameter(torch.randn(8))` would have, by drawing them from a copy of the generator.

    The generator may also have advanced for another purpose. The parameter then matches none of these draws.
    """
    if _is_recording(torch):
        return
    with suppress(Exception):
        state = _state_before_draws(torch)
        if state is not None and parameter.numel() <= REPEATED_VALUES_MAX:
            for draw in (torch.randn, torch.rand):
                generator = torch.Generator().set_state(state)
                _note(draw(parameter.shape, generator=generator, dtype=parameter.dtype, device="cpu"), draw.__name__)


def _state_before_draws(torch: Any) -> Any:
    """Return the state of torch's generator at the last call or seeding, or None if it has not advanced since."""
    seed = torch.initial_seed()
    state = torch.get_rng_state()
    before = _generator_states.get(seed, torch.Generator().manual_seed(seed).get_state())
    _generator_states.clear()
    _generator_states[seed] = state
    return None if state.equal(before) else before


def _signs(values: list[float]) -> int:
    return sum(1 << position for position, value in enumerate(values) if value > 0)


def _note(tensor: Any, distribution: str) -> None:
    values = sample(tensor, DRAW_VALUES)
    if len(set(values)) > len(values) // 2:  # a constant is not random
        _draws[tensor.numel()].appendleft(Draw(distribution, chosen_seed(), values, _signs(values)))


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
    signs = _signs(values)
    flips_max = len(values) // 4 + values.count(0)  # a quick test, as a model may have thousands of tensors of one size
    draws = [each for each in _draws[tensor.numel()] if bin(each.signs ^ signs).count("1") <= flips_max]
    for draw in [each for each in draws if each.values == values] or draws:
        ratios = sorted(value / drawn for value, drawn in zip(values, draw.values) if value and drawn)
        scale = ratios[len(ratios) // 2] if len(ratios) >= SCALED_VALUES_MIN else 1
        unchanged = sum(abs(ratio - scale) <= tolerance * abs(scale) for ratio in ratios)
        if unchanged > len(ratios) * 2 // 3:  # truncation replaces some values
            return draw
    return None
