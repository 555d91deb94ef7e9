"""Finds a training call's place in its script, and removes from names what differs between attempts."""

from __future__ import annotations

import dis
import inspect
import linecache
import os
import re
import sys
from array import array
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from types import FrameType
from typing import Any

from .attempt import run_directories, run_directory_of, run_name
from .sources import is_users

# The bounds of a setting. A larger value is data and not configuration.
DEPTH_MAX = 4
ITEMS_MAX = 100

# What a script changes at each start: dates, times, process ids, random ids, and the number of Lightning's logs.
VARYING = re.compile(
    r"[0-9]{2,}(?:[-_:T][0-9]{2})+|[0-9]{5,}|(?<![a-z0-9])(?=[a-f]*[0-9])[0-9a-f]{8,}(?![a-z0-9])|(?<=version_)[0-9]+"
)
# A number in a directory's name may count the starts, unless a word says that it identifies a model.
_NUMBER = re.compile(r"((?:seed|fold|split|stage|phase|round|task|trial|model)[-_=]?[0-9]+)|[0-9]+")
# The names of settings for the length, the reports and the hardware of a training.
_INCIDENTAL = re.compile(
    r"(?<![a-z])(?:(?:max|total|train)[-_](?:steps|epochs?)|n(?:um)?[-_](?:epochs?|nodes)"
    r"|logs?[-_](?:dir|every|level|on|interval|freq)|logging"
    r"|logger|logdir|report|verbose|quiet|tqdm|progress|wandb|hub|save|(?:out|output|root|work|run|ckpt)[-_]?(?:dir|path)"
    r"|(?:run|exp|experiment|job)[-_](?:name|id)|resume|cache|workers|proc|pin[-_]memory|prefetch|devices|gpus?"
    r"|accelerator|(?:local|global)[-_]rank|world[-_]size|fused|foreach|ddp|host|port|pid|timestamp|start[-_]time"
    r"|pause|sleep"
    r"|transformers_version|peft_version|name_or_path)(?![a-z])|(?:^|--|\.)(?:nodes|epochs|device|training|out|output)$",
    re.IGNORECASE,
)
_STEPS = re.compile(r"(?:^|--|\.|(?<![a-z])n(?:um)?[-_])steps$", re.IGNORECASE)
_DECIMAL = re.compile(r"(?<![0-9.])[0-9](?:(?:\.[0-9]+)?e-[0-9]{1,2}|\.[0-9]+)(?![0-9a-f.])")
_MONTH = "(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"

step_limit: ContextVar[object] = ContextVar("step_limit", default=None)  # of the call that is being described
computed_numbers: set[str] = set()  # those in its settings that another processor may round differently


@dataclass(frozen=True)
class Identity:
    """The two digests by which 0.4.0 recorded a call."""

    model: str
    settings: str


def identify(library: str, model: Any, output: str, settings: Mapping[str, Any]) -> Identity:
    """Describe the call that is on the stack exactly as 0.4.0 did. It trains `model`, and saves below `output`."""
    frames = list(callers())
    output = _without_varying(str(Path(output).resolve()))
    numberless_output = _NUMBER.sub(lambda found: found[1] or "#", output)
    fixed = [run_name(), library, type(model).__name__, _parameters(model), numberless_output, loops(frames)]
    command = [os.path.basename(sys.argv[0]), *sys.argv[1:]]
    changeable = [output, lines(frames), [simplified(word) for word in command], simplified(settings)]
    return Identity(digest(fixed), digest(changeable))


def output_names(output: str) -> tuple[str, str]:
    """Return a directory's name without dates and random ids, and also without the numbers that may count starts."""
    path = Path(output).resolve()
    decimals = _DECIMAL.findall(str(path).removeprefix(str(run_directory_of(output))))  # which count nothing
    host = re.escape(os.uname().nodename)
    dated = _without_varying(re.sub(f"(?<=[0-9]{{2}})_{host}", "", str(path)))  # as `SummaryWriter` names a directory
    name = re.sub(f"{_MONTH}#", "#", dated)
    numberless = _NUMBER.sub(lambda found: found[1] or "#", name)
    return name, " ".join([re.sub("[-_]?#", "", numberless), *decimals])


def loops(frames: list[FrameType]) -> list[object]:
    """Return the values of the variables of all `for` loops around a call."""
    return [variable for frame in frames for variable in _loop_variables(frame)]


def lines(frames: list[FrameType]) -> list[tuple[str, int]]:
    """Return the lines of the user's code that lead to a call."""
    return [_source_line(frame) for frame in frames if is_users(frame.f_code.co_filename)]


def is_incidental(name: str) -> bool:
    """Whether a setting says how long a training runs, where, or what it reports, and not what a step computes."""
    return _INCIDENTAL.search(name) is not None


def is_limit(name: object, value: object) -> bool:
    """Whether a setting such as `n_steps` is the call's limit. It may also count the steps of a diffusion."""
    return _STEPS.search(str(name)) is not None and str(value) == str(step_limit.get())


def portable(text: str) -> str:
    """Remove from a path what differs between attempts and machines: dates, ids, and an absolute path's directory."""
    if "/" not in text:
        return text
    return VARYING.sub("#", os.path.basename(text) if text.startswith("/") else text)


def note_number(value: object, text: str) -> str:
    """Return the text of a number or an array, and add it to `computed_numbers` unless it can only be a literal.

    A result with a rounding error fills a float64, or is exactly a float32. A version such as 20240101.1 is neither.
    """
    is_literal = isinstance(value, float) and value == float(f"{value:.12g}") and value not in array("f", [value])
    if not is_literal:
        computed_numbers.update(re.findall(r"[-+.e0-9]+", text))
    return text


def digest(value: object) -> str:
    """Hash a value's text form, which is the same in every process, unlike Python's own `hash`."""
    return sha256(ascii(value).encode()).hexdigest()[:16]


def _parameters(model: Any) -> list[tuple[str, tuple[int, ...]]]:
    """Return the names and shapes of a model's parameters, which tell one architecture from another.

    The prefix that `torch.compile` adds is dropped, and a lazy module's parameters have no shape yet.
    """
    return [
        (name.replace("_orig_mod.", ""), () if "Uninitialized" in type(each).__name__ else tuple(each.shape))
        for name, each in model.named_parameters()
    ]


def callers() -> Iterator[FrameType]:
    """Yield the frames of the current stack, innermost first, except for those of this package."""
    frame = inspect.currentframe()
    while frame is not None:
        if os.path.dirname(frame.f_code.co_filename) != os.path.dirname(__file__):
            yield frame
        frame = frame.f_back


def _source_line(frame: FrameType) -> tuple[str, int]:
    """Return the text of a frame's line, and the number of equal lines up to it. Edits elsewhere change neither."""
    lines = [line.strip() for line in linecache.getlines(frame.f_code.co_filename)[: frame.f_lineno]]
    return (lines[-1], lines.count(lines[-1])) if lines else ("", 0)


def _loop_variables(frame: FrameType) -> list[object]:
    """Return the values of the variables of each `for` loop that a frame is in, such as the number of a fold.

    A loop begins with FOR_ITER, whose argument is the loop's end, and then stores its variables (see `dis`).
    """
    names: list[str] = []
    is_loop_head = False
    for instruction in dis.get_instructions(frame.f_code):
        operation = instruction.opname
        argument = instruction.argval
        if operation == "FOR_ITER":
            is_loop_head = instruction.offset <= frame.f_lasti < argument
        elif is_loop_head and operation.startswith("STORE_"):
            operands = argument if isinstance(argument, tuple) else (argument,)  # Python 3.13 joins instructions
            names += operands[: operation.count("STORE_")]
            is_loop_head = "LOAD_" not in operation
        elif not operation.startswith(("UNPACK_", "EXTENDED_ARG")):
            is_loop_head = False
    return [simplified(frame.f_locals.get(name, frame.f_globals.get(name))) for name in names]


def simplified(value: object, depth: int = 0) -> object:
    """Reduce a value to the parts that are the same in every process.

    The result goes into a call's identity. An object's address or a date in a path would make each attempt look like a
    new call, which starts from step 0.
    """
    if value is None or isinstance(value, (int, float)):
        return note_number(value, str(value))
    if isinstance(value, (str, os.PathLike)):
        return _without_varying(str(value))
    if type(value).__module__ == "numpy" and getattr(value, "ndim", None) == 0:
        return note_number(value, str(value))
    if depth < DEPTH_MAX and isinstance(value, Mapping) and len(value) <= ITEMS_MAX:
        return sorted(ascii([simplified(key), simplified(item, depth + 1)]) for key, item in value.items())
    if depth < DEPTH_MAX and isinstance(value, (list, tuple)):
        return [simplified(item, depth + 1) for item in value[:ITEMS_MAX]]
    return type(value).__name__


def _without_varying(text: str) -> str:
    """Remove from a path what may differ between attempts: the run's directories, dates, and random ids."""
    for directory in run_directories():
        text = text.replace(str(directory), "")
    return VARYING.sub("#", text) if "/" in text else text
