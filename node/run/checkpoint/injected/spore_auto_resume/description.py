"""Describes a training call by named values, and names the differences between two descriptions."""

from __future__ import annotations

import inspect
import os
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Any

from . import data, floats, identity, sources, weights
from .attempt import run_name
from .identity import digest, is_incidental, is_limit, portable
from .labels import Label

LIMIT = "the number of steps or epochs"
LOOPS = "a variable of the loops around the call"
MODEL = "the model"
DATA = "the training data"
TRIAL = "the Optuna trial"
OUTPUT = "the output directory"
NUMBER = "the output directory's number"


def describe(model: Any, output: str, helpers: Iterable[object]) -> Label:
    """Describe the call that is on the stack, which trains a torch module with the code of `helpers`."""
    frames = list(identity.callers())
    for frame in frames:  # a launcher or a profiler runs a script without importing it
        sources.note(frame.f_code.co_filename)
    tensors = {weights.WRAPPER.sub("", name): each for name, each in model.named_parameters()}
    modules = [each for each in model.modules() if type(each).__name__ != "OptimizedModule"]
    functions = [each for each in modules if re.match(r"torch\.nn\.modules\.(activ|drop|loss)", type(each).__module__)]
    classes = set(map(type, (*modules, *helpers)))
    directory, numberless_directory = identity.output_names(output)
    essentials = {
        "the run's name": run_name(),
        MODEL: [type(modules[0]).__name__, [(name, _shape(each)) for name, each in tensors.items()]],
        "an activation, dropout or loss": list(map(repr, functions)),
        "an argument of the model or a layer": list(filter(None, map(_constructor_arguments, modules))),
        OUTPUT: numberless_directory,
        LOOPS: identity.loops(frames),
        TRIAL: _trial_parameters(frames),
    }
    if not all(weights.sample(each, 1) for each in tensors.values()):  # the weights are sharded, or not loaded yet
        essentials["the base model"] = data.digest_of([getattr(each, "name_or_path", "") for each in modules[:3]])
    details = {
        NUMBER: directory,
        "the line that makes the call": identity.lines(frames),
        "the command line": _command_line(),
        "an attribute of the model": [settings(scalars(each)) for each in modules],
        "the choice of classes": sorted(each.__name__ for each in filter(is_users_class, classes)),
        "the code after -c": getattr(sys, "orig_argv", sys.argv)[-len(sys.argv) :][:1] if "-c" in sys.argv[:1] else [],
    }
    return Label(
        essentials={name: floats.note_setting(f"#{digest(value)}", value) for name, value in essentials.items()},
        weights=weights.initial(model),
        details={name: floats.note_setting(f"#{digest(value)}", value) for name, value in details.items()},
        old_details={"the training code": f"#{digest(sorted(set(map(_source, classes))))}"},
    )


def _shape(tensor: Any) -> tuple[int, ...]:
    """Return the shape that a tensor has before DeepSpeed shards it. A lazy module's parameters have none yet."""
    return () if "Uninitialized" in type(tensor).__name__ else tuple(getattr(tensor, "ds_shape", tensor.shape))


def _constructor_arguments(module: Any) -> dict[str, str]:
    """Describe the rates, factors and numbers of heads that a module was built with. No shape reveals them."""
    code = getattr(type(module).__init__, "__code__", None)
    given = {name: value for name, value in scalars(module).items() if name in getattr(code, "co_varnames", ())}
    return settings({name: value for name, value in given.items() if isinstance(value, float) or "head" in name})


def _trial_parameters(frames: list[Any]) -> object:
    """Return the values that Optuna has suggested (`_run_trial` in optuna/study/_optimize.py)."""
    for frame in frames:
        if frame.f_code.co_name == "_run_trial":
            return _plain(getattr(frame.f_locals.get("trial"), "params", None))
    return None


def _command_line() -> list[str]:
    """Return the script's words, without the incidental options and their values."""
    words: list[str] = []
    option = ""
    for word in sys.argv[1:]:
        if word.startswith("--") or "=" in word:
            option = word.partition("=")[0]
        if not (is_incidental(option) or is_limit(option, word.rpartition("=")[2])):
            words += map(portable, word.split("="))
        if not word.startswith("--") or "=" in word:
            option = ""
    return [os.path.basename(sys.argv[0]), *words]


def is_users_class(kind: type) -> bool:
    """Whether a class is neither installed nor part of Python."""
    return sources.is_users(getattr(sys.modules.get(kind.__module__), "__file__", None) or "<built-in>")


def _source(kind: type) -> str:
    """Return the source code of a class of the user's, which is all that a label of 0.5.0 knows of the code."""
    with suppress(Exception):
        if is_users_class(kind):
            return inspect.getsource(kind)
    return ""


def scalars(owner: object) -> dict[str, Any]:
    """Return an object's public numbers and strings."""
    attributes = getattr(owner, "__dict__", {}).items()
    return {name: value for name, value in attributes if isinstance(value, (int, float, str)) and name[0] != "_"}


def settings(values: Mapping[Any, Any], prefix: str = "") -> dict[str, str]:
    """Describe the settings that are not incidental."""
    return {f"{prefix}{name}": text(value) for name, value in _relevant(values).items()}


def _relevant(values: Mapping[Any, Any]) -> dict[Any, Any]:
    kept = {name: values[name] for name in values if not is_incidental(str(name))}
    return {name: LIMIT if is_limit(name, value) else value for name, value in kept.items()}


def _is_configuration(kind: type) -> bool:
    """Whether the attributes of a class's objects are settings. Those of models and datasets are not."""
    if hasattr(kind, "__dataclass_fields__") or kind.__name__.endswith("Namespace"):
        return True
    has_state = hasattr(kind, "state_dict") or hasattr(kind, "__getitem__")
    return not has_state and (is_users_class(kind) or kind.__name__.endswith("Config"))


def text(value: object) -> str:
    """Describe a value. Only numbers stay readable, because a string may be a secret and checkpoints get published."""
    plain = _plain(value)
    is_readable = value is None or isinstance(value, (int, float))
    return floats.note_setting(str(plain) if is_readable else f"#{digest(plain)}", plain)


def _plain(value: Any, depth: int = 0) -> object:
    """Reduce a setting to the parts that are the same in every process."""
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, (str, os.PathLike)):
        return portable(str(value))
    if value is None or isinstance(value, (int, float)) or getattr(type(value), "ndim", None):
        return identity.note_number(value, f"{value:.12g}" if isinstance(value, float) else str(value))
    if isinstance(value, partial):
        value = [value.func, value.args, value.keywords]
    elif _is_configuration(type(value)):
        attributes = {**scalars(type(value)), **getattr(value, "__dict__", {}), "class": type(value)}
        declared = getattr(type(value), "__dataclass_fields__", ())  # such as Hydra's `_target_`
        value = {name: each for name, each in attributes.items() if name in declared or not name.startswith("_")}
    if depth < identity.DEPTH_MAX and isinstance(value, Mapping):
        return sorted(f"{key}={_plain(each, depth + 1)}" for key, each in _relevant(value).items())
    if depth < identity.DEPTH_MAX and (isinstance(value, (list, tuple, set)) or type(value).__name__ == "ListConfig"):
        items = [str(_plain(each, depth + 1)) for each in value]
        return sorted(items) if isinstance(value, set) else items
    return value.__name__ if inspect.isclass(value) or inspect.isroutine(value) else type(value).__name__


def optimization(optimizers: Iterable[Any], schedulers: Iterable[Any]) -> dict[str, str]:
    """Describe the values that `load_state_dict` overrides in optimizers and their schedulers."""
    found = {}
    for number, optimizer in enumerate(filter(None, optimizers)):
        found[f"optimizer {number}"] = text(type(optimizer))
        for index, group in enumerate(optimizer.param_groups):
            values = {name: value for name, value in group.items() if not name.startswith("param")}
            found |= settings(values, f"optimizer {number}, group {index}: ")
    for number, scheduler in enumerate(filter(None, schedulers)):
        found[f"scheduler {number}"] = text(type(scheduler))
        for name, value in getattr(scheduler, "state_dict", dict)().items():
            found[f"scheduler {number}: {name}"] = text(value)
    return found


def differences(saved: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """Name the values that differ. One that only one side has may come from another version of a library."""
    found = []
    for name, value in current.items():
        before = saved.get(name, value)
        if before != value:
            found.append(f"{name} differs" if "#" in before + value else f"{name} was {before} and is now {value}")
    return found


def essential_differences(saved: Label, current: Label) -> list[str]:
    """Name all that makes a checkpoint another training's."""
    if not saved.essentials:
        return ["an older spore saved it, and its record does not prove that this is the same training"]
    found = differences(saved.essentials, current.essentials)
    if not weights.began_alike(saved.weights, current.weights):
        found.append("the initial weights differ")
    return found
