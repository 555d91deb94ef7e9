"""Decides the state in which an attempt leaves its run, and words the last message, which may say "safe"."""

import signal
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from node.base.ipc import runs
from node.base.ipc.errors import EXIT_NOT_ACHIEVED
from node.objectstore.volumes import Durability
from node.run import EXIT_PREEMPTED, EXIT_UNSAFE
from node.run.command.coverage import Coverage
from node.run.command.supervisor import Ending
from node.run.options import Options
from protocol import shell


@dataclass(frozen=True, slots=True)
class Outcome:
    """The state and the exit code that the run's lease records at the end of an attempt."""

    state: str
    exit_code: int


ABORTED = Outcome(runs.STOPPED, EXIT_NOT_ACHIEVED)  # an error or a signal came before the flush
PREEMPTED = Outcome(runs.PREEMPTED, EXIT_PREEMPTED)
UNSAFE = Outcome(runs.UNSAFE, EXIT_UNSAFE)
DID_NOT_RESUME = Outcome(runs.FAILED, EXIT_NOT_ACHIEVED)  # `--require-resume` has stopped the command


def outcome_after_flush(ending: Ending) -> Outcome:
    """Return the outcome of an attempt whose files are stored.

    Trainers may exit with 0 when they are asked to stop, so the run is finished only if nobody asked.
    """
    if ending.preempted:
        return PREEMPTED
    if ending.interrupted:
        return Outcome(runs.STOPPED, ending.code or 128 + signal.SIGINT)
    if ending.code:
        return Outcome(runs.FAILED, ending.code)
    return Outcome(runs.FINISHED, 0)


def closing_message(
    options: Options,
    state: str,
    coverage: Coverage,
    deleted: Sequence[Path],
    has_watch: bool,
    left_out: Sequence[str],
    durability: Durability = Durability.REMOTE,
    outside: Sequence[Path] = (),
) -> str:
    """Word the last line after a successful flush. It says "safe" only if the flush covered the command's files.

    `outside` has the stored files that the command saved outside the run's directories.
    `deleted` has the directories that the command removed. A host without a watch has flushed nothing itself.
    `left_out` has the paths of an interrupted save. `durability` is that of `--to`.
    """
    was_stopped = state in (runs.PREEMPTED, runs.STOPPED)
    result = f"{options.name} was {state}" if was_stopped else f"{options.name} {state}"
    advice = "" if state == runs.FINISHED else "; the same line restores its files on any machine"
    saves = ""
    if outside:
        fetch = shell.command("spore", "restore", options.name, *options.restore_options)
        saves = f"; `{fetch}` returns the saves outside --dir, such as {outside[0]}, but no attempt resumes from them"
    advice += saves
    if deleted and coverage.has_had_files:
        return f"{result}, and its command has deleted {' and '.join(map(str, deleted))}{advice}"
    if options.unprotected:
        return f"{result}, but {options.unprotected[0]} is not protected{advice}"
    if coverage.gap:
        return f"{result}, but {coverage.gap}{saves}"
    if durability is Durability.LOCAL:
        return f"{result}, and is stored in {options.to}, which is on this machine; keep that disk{saves}"
    if durability is Durability.UNKNOWN:
        return f"{result}, and is stored in {options.to}; spore cannot tell whether that mount has uploaded it{saves}"
    if left_out:
        return f"{result}, and is safe up to its unfinished save {left_out[0]}{advice}"
    if has_watch:
        return f"{result}, and its files are safe{advice}"
    return f"{result}{advice}"
