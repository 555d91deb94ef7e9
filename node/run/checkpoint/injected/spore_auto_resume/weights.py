"""Samples a model's tensors: those with which a training call begins, and those that it saves."""

from __future__ import annotations

import marshal
import re
import sys
from binascii import crc32
from contextlib import suppress
from typing import Any

from . import floats, initializers, sketches
from .identity import digest

VALUES = 1024  # that are hashed of each tensor; training changes nearly all of them
FROZEN_VALUES = 64  # in the hash of an initial tensor that is not trained
CHOSEN_SEED_MAX = 2**32  # NumPy's limit. A seed that torch draws by itself has 53 or 64 bits.
WRAPPER = re.compile(r"_orig_mod\.|_(fsdp|checkpoint)_wrapped_module\.")
UNREADABLE = "?"


def chosen_seed() -> int | None:
    """Return the seed that the script has given to torch, or None if it has not chosen one."""
    seed: int = sys.modules["torch"].initial_seed()
    return seed if seed < CHOSEN_SEED_MAX else None


def sample(tensor: Any, count: int) -> list[float]:
    """Return about `count` evenly spaced values of a tensor, or none if it is lazy, sharded or of an unknown class."""
    is_plain = type(tensor).__name__ in ("Tensor", "Parameter", "Params4bit", "Int8Params")
    if not is_plain or tensor.is_meta or tensor.is_quantized or tensor.layout != sys.modules["torch"].strided:
        return []
    stride = tensor.numel() // count | 1  # an even one would often stay in one column
    return list(tensor.detach().reshape(-1)[::stride].tolist())


def _tensors(model: Any) -> dict[str, Any]:
    """Return the parameters, and the buffers that a checkpoint would override, such as the weights of classes."""
    tensors = dict(model.named_parameters())
    for prefix, module in model.named_modules():
        for name, buffer in module.named_buffers(prefix, recurse=False):
            if name.rpartition(".")[2] not in module._non_persistent_buffers_set:
                tensors[name] = buffer
    return {WRAPPER.sub("", name): tensor for name, tensor in tensors.items()}


def initial(model: Any, is_saved: bool = True) -> list[str]:
    """Describe the tensors with which a call begins. As in 0.5.0, the vectors of a spectral norm are left out."""
    described = []
    saves_frozen = not hasattr(model, "peft_config")
    tensors = _tensors(model)
    for name, tensor in tensors.items():
        if not re.search(r"parametrizations\..*\._[uv]$", name):
            rounded = [f"{each:.4g}" for each in sample(tensor, VALUES if tensor.requires_grad else FROZEN_VALUES)]
            described.append(f"{digest([rounded, tensor.requires_grad])[:8]}//")
            with suppress(Exception):  # without a sketch, the hash decides
                is_replaced = is_saved and (tensor.requires_grad or saves_frozen)
                floats.noted[described[-1]] = _sketch(tensor, _draw_of(name, tensors) if is_replaced else None)
    return described


def _draw_of(name: str, tensors: dict[str, Any]) -> initializers.Draw | None:
    """Return a tensor's random initialization. `weight_norm` computes its magnitudes from the drawn directions."""
    tensor = tensors[name]
    directions = tensors.get(name.replace(".original0", ".original1").replace("weight_g", "weight_v"), tensor)
    draw = initializers.draw_of(sample(directions, VALUES)) if tensor.is_floating_point() else None
    return draw if draw and (directions is tensor or tensor.norm().isclose(directions.norm(), 0.01)) else None


def _sketch(tensor: Any, draw: initializers.Draw | None) -> dict[str, Any]:
    """Sketch a tensor of floats. A GPU's `draw` stands for values that the checkpoint replaces."""
    values = sample(tensor, VALUES)
    if not tensor.requires_grad:  # the sketch overrules the hash, so it must cover the same values
        values += sample(tensor, FROZEN_VALUES)
    if tensor.is_complex():
        values = [part for each in values for part in (each.real, each.imag)]
    if not (values and isinstance(values[0], float)):
        return {}
    sketch = sketches.Sketch(sketches.TENSOR_SUMS)
    sketch.exact.update(f"{len(values)} {tensor.requires_grad}".encode())
    is_parameter = isinstance(tensor, sys.modules["torch"].nn.Parameter)
    stored = sketch.of_tensor(values, sketches.USUAL_ERROR if is_parameter else sketches.ERROR_MAX)
    if draw:
        stored["seed"] = str(draw.seed)
        stored["draw"] = digest(tuple(draw)) if draw.is_on_gpu else ""
    return stored


def began_alike(saved: list[str], current: list[str]) -> bool:
    """Compare two results of `initial`. 0.5.0 wrote "VALUES/DISTRIBUTION/SEED" for a tensor that torch had drawn."""
    present = set(current)
    for before, now in zip(saved, current):
        values, distribution, seed = before.split("/")
        if before != now and not (distribution and (f"{values}//" in present or seed in ("", str(chosen_seed())))):
            return False
    return len(saved) == len(current)


def in_memory(model: Any) -> dict[str, str]:
    """Describe each tensor as "CHECKSUM TYPE TRAINABLE". Shards and quantized bytes depend on the machine."""
    described = {}
    for name, tensor in _tensors(model).items():
        is_encoded = any(hasattr(tensor, mark) for mark in ("ds_id", "_fsdp_flattened", "quant_state", "SCB"))
        values = [] if is_encoded else sample(tensor, VALUES)
        checksum = crc32(marshal.dumps(values, 2))  # later versions depend on the objects' reference counts
        described[name] = f"{checksum:x} {tensor.dtype} {tensor.requires_grad}" if values else UNREADABLE
    return described
