"""Reads the labels with which training calls mark their checkpoints. spore keeps no other record of a call.

`spore run` reads them before the command starts, and leaves an index. If the command opened a checkpoint only for its
label, the agent would conclude that it had resumed, and would not protect that checkpoint.
"""

from __future__ import annotations

import json
import os
import re
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any, NamedTuple

from .attempt import attempt_file, run_directories

KEY = "spore"
INDEX = "labels.json"
INCOMPLETE = "checkpoint-is-incomplete.txt"  # transformers/trainer_jit_checkpoint.py
OPTIMIZER_STATES = ("*optimizer*", "global_step*")  # the second is DeepSpeed's
DICTIONARY_FILES = ("meta.pt", "*/*mp_rank_00_model_states.pt")  # in the directories that FSDP and DeepSpeed save

_NAME = re.compile(r"checkpoint-[0-9]+|.*\.ckpt|\.preempted-.*\.state")
_TEXT = re.compile(rb"spore label (\{[ -~]*\})\n")
_OLD_TEXT = re.compile(rb"trainer ([0-9a-f]+) at step ([0-9]+)\.")  # of 0.4.0


@dataclass(frozen=True)
class Label:
    """A training call, and its progress at one save. A label of 0.4.0 has no description."""

    trainer: str = ""  # the call's id, which stays the same when it is resumed
    essentials: dict[str, str] = field(default_factory=dict)  # must be equal in a call that resumes
    weights: list[str] = field(default_factory=list)  # with which the call began
    details: dict[str, str] = field(default_factory=dict)  # may change, if the change can still take effect
    sketches: dict[str, dict[str, Any]] = field(default_factory=dict)  # of the floats behind those three
    batch: dict[str, Any] = field(default_factory=dict)  # the fields of a `Batch`
    sources: dict[str, int | None] = field(default_factory=dict)  # the checksums of the user's files
    old_details: dict[str, str] = field(default_factory=dict)  # that 0.5.0 compared instead of those
    seeds: dict[str, str] = field(default_factory=dict)  # each rank's seed, under the names of its process
    command: str = ""  # the digest of the command of `spore run`; empty if the call never resumes
    tensors: dict[str, str] = field(default_factory=dict)  # as they were in memory at the save
    attempt: str = ""
    serial: int = 0  # is higher for a call that began later
    reruns: int = 0  # how often `--again` had restarted the run
    has_sibling: bool = False  # an earlier call of its attempt had the same essentials
    has_twin: bool = False  # and also the same details
    step: int = 0
    epoch: float = 0
    needs: list[str] = field(default_factory=list)  # the names of the best checkpoints, which the call may load
    has_stopped: bool = False  # early stopping has ended the call
    is_full: bool = True
    is_extra: bool = False  # spore caused this save, after SIGTERM
    state: dict[str, Any] = field(default_factory=dict)  # that the library does not save

    def text(self) -> str:
        """Return a string that can be found in a pickle without unpickling it."""
        return f"spore label {json.dumps(asdict(self))}\n"


class Checkpoint(NamedTuple):
    path: str
    label: Label


def write_index(directories: Sequence[Path], folder: Path) -> list[Label]:
    """Store the labels of the restored checkpoints among the attempt's temporary files, and return them."""
    index = {}
    with suppress(OSError):
        index = {_signature(path): _read(path) for path in _paths(directories)}
        (folder / INDEX).write_text(json.dumps(index))
    return list(map(_label, index.values()))


def _label(stored: dict[str, Any]) -> Label:
    return Label(**{each.name: stored[each.name] for each in fields(Label) if each.name in stored})


def find() -> list[Checkpoint]:
    """List the whole checkpoints in the run's directories that have a label, in the order of their saves."""
    index = {}
    with suppress(OSError, ValueError):
        index = json.loads(attempt_file(INDEX).read_bytes())
    found = {}
    for path in _paths(run_directories()):
        with suppress(OSError):
            signature = _signature(path)
            if stored := index[signature] if path.suffix and signature in index else _read(path):
                found[path.stat().st_mtime_ns, path] = Checkpoint(str(path), _label(stored))
    return [found[key] for key in sorted(found)]


def _signature(path: Path) -> str:
    files = [each.stat() for each in _dictionary_files(path)]
    return str([(each.st_ino, each.st_size, each.st_mtime_ns) for each in (path.stat(), *files)])


def _paths(directories: Sequence[Path]) -> Iterator[Path]:
    """List the files and directories that are named like checkpoints. Symlinks are left out."""
    for directory in directories:
        for parent, folders, files in os.walk(directory):
            found = [Path(parent, name) for name in (*folders, *files) if _NAME.fullmatch(name)]
            yield from (path for path in found if not path.is_symlink())
            folders[:] = [name for name in folders if not (_NAME.fullmatch(name) or name.startswith(".spore"))]


def _read(path: Path) -> dict[str, Any]:
    """Return the fields of a whole checkpoint's label, or none."""
    with suppress(Exception):  # the file may contain anything
        return _read_lightning(path) if path.suffix else _read_transformers(path)
    return {}


def _read_transformers(path: Path) -> dict[str, Any]:
    if (path / INCOMPLETE).exists():
        return {}
    state = json.loads((path / "trainer_state.json").read_bytes())
    best = state.get("best_model_checkpoint")
    return {
        **state["stateful_callbacks"][KEY],
        "step": int(state["global_step"]),
        "epoch": max(float(state["epoch"]), state["stateful_callbacks"][KEY].get("epoch", 0)),
        "needs": [os.path.basename(best)] if best else [],
        "is_full": any(any(path.glob(pattern)) for pattern in OPTIMIZER_STATES),
    }


def _dictionary_files(path: Path) -> list[Path]:
    return [path] if path.is_file() else [file for pattern in DICTIONARY_FILES for file in path.glob(pattern)]


def _read_lightning(path: Path) -> dict[str, Any]:
    """`torch.save` writes a zip file, whose member data.pkl has the dictionary without the tensors' bytes."""
    with zipfile.ZipFile(_dictionary_files(path)[0]) as archive:
        pickled = archive.read(next(name for name in archive.namelist() if name.endswith("/data.pkl")))
    if found := _TEXT.search(pickled):
        return dict(json.loads(found[1]))
    if found := _OLD_TEXT.search(pickled):
        return {"trainer": found[1].decode(), "step": int(found[2]), "is_extra": path.name.startswith("preempted-")}
    return {}
