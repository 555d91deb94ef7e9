"""Chooses the checkpoint from which a training call continues. A library's module describes the call."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from . import records
from .attempt import REMEDY, report_resuming, run_directories, run_directory_of, say, warn_unsupported
from .identity import identify
from .ranks import Ranks


class Checkpoint(NamedTuple):
    path: str
    step: int


@dataclass(frozen=True)
class Call:
    """A call of a library's `train` or `fit`. `find` lists the whole, full checkpoints that have a label."""

    library: str
    model: Any
    output: str  # the directory in which the trainer saves
    root: str  # the same, without the names that the library adds at each start
    settings: Mapping[str, Any]
    script_has_chosen: bool
    find: Callable[[str], Iterable[Checkpoint]]


@dataclass(frozen=True)
class Resumption:
    """The label for a call's checkpoints, and the checkpoint that spore passes to the call, if any."""

    directory: Path
    record: records.Record
    checkpoint: Checkpoint | None

    @property
    def label(self) -> str:
        """The id that marks a checkpoint as this call's own."""
        return self.record.id

    def finish(self, stop_step: int | None = None, step_limit: int = 0) -> None:
        """Note that the call has trained to its end. Call this on the first rank."""
        with suppress(OSError):
            records.finish(self.directory, self.record, stop_step, step_limit)

    def reopen(self) -> None:
        """Note that the call trains again after early stopping. Call this on the first rank."""
        with suppress(OSError):
            records.reopen(self.directory, self.record)


def begin(call: Call, ranks: Ranks) -> Resumption | None:
    """Decide on the first rank, and return the same on all ranks. None means that the call is left alone.

    Ranks that each chose a checkpoint could start at different steps, and would give one call several labels.
    """
    decided = None
    if ranks.rank == 0:
        try:
            decided = _decide(call)
        except Exception as error:  # the other ranks are waiting
            warn_unsupported(call.library, error)
    resumption = _agree(call, ranks.gather(decided)[0], ranks)
    report_resuming(resumption is not None and resumption.checkpoint is not None)
    return resumption


def _agree(call: Call, resumption: Resumption | None, ranks: Ranks) -> Resumption | None:
    """Find the first rank's checkpoint in this host's directories, and drop it unless every rank has it.

    The run's directories may have other paths on each host. All ranks must start from the same step.
    """
    if resumption is None or resumption.checkpoint is None:
        return resumption
    path, step = resumption.checkpoint
    for first, own in zip(ranks.gather(run_directories())[0], run_directories()):
        if Path(path).is_relative_to(first):
            path = str(own / Path(path).relative_to(first))
            break
    is_everywhere = all(ranks.gather(os.path.exists(path)))
    if ranks.rank == 0 and is_everywhere:
        say(f"passing {path} (step {step}) to the trainer of {call.library}; --no-auto-resume turns this off")
    elif ranks.rank == 0:
        say(f"warning: the trainer starts from step 0, because some hosts lack {path}; {REMEDY}")
    return replace(resumption, checkpoint=Checkpoint(path, step) if is_everywhere else None)


def _decide(call: Call) -> Resumption | None:
    """Record a training call, and choose its checkpoint. Returns None if it saves outside the run's directories.

    A call gets a checkpoint only if it repeats an earlier call, and the script has not chosen one itself. Every call is
    recorded, because a later attempt needs its label to find its checkpoints.
    """
    directory = run_directory_of(call.output)
    if directory is None:
        say(f"warning: the trainer saves in {call.output}, which is outside --dir, so spore does not resume it")
        return None
    record, is_repeated = records.claim(directory, identify(call.library, call.model, call.root, call.settings))
    if call.script_has_chosen:
        return Resumption(directory, record, None)
    checkpoint = max(call.find(record.id), key=_preference, default=None) if is_repeated else None
    if checkpoint is None and "SPORE_RESUME_FROM" in os.environ:
        why = "no full checkpoint of the run is known to be its own"
        say(f"the trainer of {call.library} starts from step 0, because {why}; if one is, {REMEDY}")
    return Resumption(directory, record, checkpoint)


def _preference(checkpoint: Checkpoint) -> tuple[bool, int, float]:
    """Rank a checkpoint for `max`: by step and then by time, but one named `best` only as a last resort."""
    is_best = "best" in os.path.basename(checkpoint.path).lower()
    return not is_best, checkpoint.step, os.path.getmtime(checkpoint.path)


def paths_named(matches: Callable[[str], object]) -> Iterator[Path]:
    """List the files and directories in the run's directories whose names match. Symlinks are left out."""
    for directory in run_directories():
        for parent, folders, files in os.walk(directory):
            found = [Path(parent, name) for name in (*folders, *files) if matches(name)]
            yield from (path for path in found if not path.is_symlink())
            folders[:] = [name for name in folders if not (matches(name) or name.startswith(".spore"))]
