"""Notes which tensors a GPU has filled with random values.

With the same seed, those depend on the GPU's number of multiprocessors (`calc_execution_policy` in
ATen/native/cuda/DistributionTemplates.h). Such a tensor is therefore known by how it was drawn.
"""

from __future__ import annotations

import re
import sys
from array import array
from collections import Counter, deque
from contextlib import suppress
from functools import cache, partial, wraps
from importlib import import_module
from typing import Any, NamedTuple

from .attempt import attempt_file

DRAWS_MAX = 20_000  # each takes 4 to 8 KB, and a sweep initializes models without end
CANDIDATES_MAX = 256  # with the same signs, which must be compared one by one
REPEATED_VALUES_MAX = 2**24  # that are drawn again, which takes memory
SCALED_VALUES_MIN = 8  # fewer values may be proportional by chance


class Draw(NamedTuple):
    """The random initialization of one tensor."""

    distribution: str
    seed: int
    is_on_gpu: bool
    number: int  # tells apart the members of an ensemble


_INITIALIZER = re.compile(r"init|reset_param|normal_|uniform_")
_draws: dict[int, deque[tuple[Draw, Any]]] = {}
_states: dict[object, Any] = {}  # by device and seed: the generator's state at the last draw or new parameter
_counts: Counter[bool] = Counter()  # by `is_on_gpu`
_active: list[object] = []  # a truncated normal draws again until all values fit, so only the outer call counts


def patch(init: Any) -> None:
    """Observe the functions in which those of torch/nn/init.py end. timm ends a truncated normal with `erfinv_`."""
    torch = sys.modules["torch"]
    for name in ("normal_", "uniform_", "erfinv_"):
        method = _observed(torch, getattr(torch.Tensor, name))
        method.__module__ = "torch"  # where pickle looks for it
        method.__qualname__ = f"Tensor.{name}"
        setattr(torch.Tensor, name, method)
    for name in ("orthogonal_", "trunc_normal_"):
        setattr(init, name, _observed(torch, getattr(init, name)))
    import_module("torch.nn.modules.module").register_module_parameter_registration_hook(partial(_on_parameter, torch))


@cache
def _has_old_draws() -> bool:
    """Whether a restored label is of 0.5.0, which knows the CPU's random tensors only by their seed too."""
    with suppress(OSError):
        index = attempt_file(import_module(f"{__package__}.labels").INDEX).read_text()
        return re.search(r'"[0-9a-f]{8}/[^/"]+/[0-9]+"', index) is not None
    return False


def _is_observed(tensor: Any) -> bool:
    return bool(tensor.is_cuda or (tensor.is_cpu and _has_old_draws()))


def _is_recording(torch: Any) -> bool:
    """Whether torch compiles or traces. An operation of spore would then enter the graph, or break a CUDA graph."""
    try:
        if torch.compiler.is_compiling():
            return True
        is_capturing = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
        return bool(is_capturing or torch.jit.is_tracing() or torch._C._len_torch_dispatch_stack())
    except Exception:
        return True


def _observed(torch: Any, original: Any) -> Any:
    """Wrap a function that fills a tensor. Noise in a training step is not noted, because that waits for the GPU."""

    @wraps(original)
    def fill(*positional: Any, **named: Any) -> Any:
        if _is_recording(torch) or _active:
            return original(*positional, **named)
        _active.append(original)
        try:
            tensor = original(*positional, **named)
        finally:
            _active.pop()
        with suppress(Exception):
            caller = sys._getframe(1).f_code
            is_initial = tensor.requires_grad or "data" in caller.co_names or _INITIALIZER.search(caller.co_name)
            if is_initial and _is_observed(tensor):
                arguments = [f"{each:.4g}" for each in (*positional, *named.values()) if isinstance(each, (int, float))]
                _note(tensor, f"{original.__name__} {arguments}", (named.get("generator") or torch).initial_seed())
                _state_before_draws(torch, tensor.device)
        return tensor

    return fill


def _on_parameter(torch: Any, _module: Any, _name: str, parameter: Any) -> None:
    """Note the values that a `Parameter(torch.randn(8))` would have, by drawing them from a copy of the generator.

    TorchScript and `with torch.device` would not recognize a wrapped `torch.randn`.
    """
    if _is_recording(torch):
        return
    with suppress(Exception):
        state = _state_before_draws(torch, parameter.device) if _is_observed(parameter) else None
        if state is not None and parameter.numel() <= REPEATED_VALUES_MAX:
            for draw in (torch.randn, torch.rand):
                generator = torch.Generator(parameter.device).set_state(state)
                drawn = draw(parameter.shape, generator=generator, dtype=parameter.dtype, device=parameter.device)
                _note(drawn, draw.__name__, generator.initial_seed())


def _state_before_draws(torch: Any, device: Any) -> Any:
    """Return the state of a device's generator at the last call or seeding, or None if it has not advanced since."""
    generator = torch.default_generator if device.type == "cpu" else torch.cuda.default_generators[device.index]
    seed = generator.initial_seed()
    before = _states.get((device, seed), torch.Generator(device).manual_seed(seed).get_state())
    _states[device, seed] = generator.get_state()
    return None if _states[device, seed].equal(before) else before


def _key(values: list[float]) -> int:
    """Hash some signs, which survive a cast or a factor. An embedding's first or last row may be cleared."""
    return hash((len(values), *(each > 0 for each in values[len(values) // 2 :][:24])))


def _note(tensor: Any, distribution: str, seed: int) -> None:
    _counts[tensor.is_cuda] += 1
    draw = Draw(distribution, seed, tensor.is_cuda, _counts[tensor.is_cuda])
    if draw.number < DRAWS_MAX:
        weights = import_module(f"{__package__}.weights")  # which most processes never need
        values = weights.sample(tensor, weights.VALUES)
        candidates = _draws.setdefault(_key(values), deque(maxlen=CANDIDATES_MAX))
        candidates.appendleft((draw, array("f", values)))


def draw_of(sample: list[float]) -> Draw | None:
    """Return the draw whose values a tensor still has, if any. It may have been moved, cast or scaled since."""
    numpy = import_module("numpy")
    values = numpy.array(sample)
    for draw, stored in _draws.get(_key(sample), ()):
        drawn = numpy.array(stored, float) * (values != 0)
        if numpy.count_nonzero(drawn) <= len(drawn) // 2:
            continue
        factor = values @ drawn / (drawn @ drawn) if len(drawn) >= SCALED_VALUES_MIN else 1
        error = import_module(f"{__package__}.sketches").half_epsilon(values) or 1e-6
        if numpy.allclose(values, factor * drawn, rtol=error, atol=error * 1e-4):
            return draw._replace(distribution=f"{draw.distribution} {factor:.2g}")
    return None
