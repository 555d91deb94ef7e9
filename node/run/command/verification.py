"""Tells the user whether the command has resumed.

The agent decides that (`node.capture.watch.read_probe`), because only the agent can tell the command's reads from its
own.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any

from node.base.ipc import runs
from node.base.ipc.errors import CommandError
from node.run.checkpoint import auto_resume
from node.run.checkpoint.inventory import Checkpoint, state_files
from node.run.command.supervisor import StopRequest
from node.run.events import Events
from node.run.options import ResumeOptions
from protocol.runs.resuming import ANY_SERIES
from protocol.steps import is_behind

STOP_SECONDS = 30.0  # for a command to exit that did not resume


class _Verdict(Enum):
    """The verdict that the user was told last."""

    PENDING = auto()
    SAVED_FIRST = auto()  # not final, because a script that trains several models may still read it
    READ = auto()
    UNOBSERVABLE = auto()


class Verification:
    """Follows one restored checkpoint. `ask` sends a request about the watch of its directory to the agent.

    Only the first host `judges`, because the others may get the state from it instead of from their disks.
    """

    def __init__(
        self,
        name: str,
        checkpoint: Checkpoint,
        options: ResumeOptions,
        judges: bool,
        ask: Callable[..., Any],
        command_files: Path | None,
        say: Callable[[str], None],
        events: Events,
    ) -> None:
        self._name = name
        self._checkpoint = checkpoint
        self._options = options
        self._judges = judges
        self._ask = ask
        self._say = say
        self._events = events
        self._command_files = command_files  # where automatic resume reports its decisions
        self._verdict = _Verdict.PENDING
        self._is_declined = False  # and the agent knows it, so that it gives no warning
        self._first_save: Checkpoint | None = None
        self.continued_series: list[str] = []  # see `protocol.runs.resuming.Descent`
        self.has_ignored_checkpoint = False  # the command has started over by itself
        self.stop: StopRequest | None = None  # set if the command must not go on

    @property
    def was_read(self) -> bool:
        """Whether the agent has seen the command open the checkpoint."""
        return self._verdict is _Verdict.READ

    def begin(self, equivalents: Sequence[Checkpoint], uses_depths: bool) -> None:
        """Have the agent observe reads of these checkpoints' state files. This process must not open them any more.

        One checkpoint gets at most half of the limit, so that the files of an equivalent one are observed too.
        """
        with suppress(OSError, CommandError):  # `check` reports that reads are not observed
            files = []
            for checkpoint in equivalents:
                files += state_files(checkpoint)[: runs.READ_FILES_MAX // 2]
            observed = files[: runs.READ_FILES_MAX]
            self._ask("run_expect", files=observed, checkpoint=self._checkpoint.path, depths=uses_depths)

    def check(self, saves: Sequence[Checkpoint], is_last: bool) -> None:
        """Ask the agent whether the checkpoint was read, and report each new verdict once.

        `saves` are those since the last call. A save before any read means that the command has started over. Without
        this report, the user might not notice that each preemption discards all progress.
        """
        if not self._is_declined and auto_resume.has_declined(self._command_files):
            self._is_declined = self._ask_verdict()["state"] != runs.SCANNING
            self._stop_if_required()
        is_first_save = self._first_save is None and bool(saves)
        if is_first_save:
            self._first_save = saves[0]
        may_read_late = self._verdict is _Verdict.SAVED_FIRST and bool(saves)
        if self._verdict is _Verdict.PENDING or may_read_late or is_first_save:
            self._report(self._ask_verdict(), is_last)
        if is_first_save and ANY_SERIES in self.continued_series:
            self._note_lower_number(saves[0])

    def _note_lower_number(self, save: Checkpoint) -> None:
        """Say so if a resumed command counts from the start. It may also have discarded what it has read."""
        loaded = self._checkpoint
        if is_behind(save.path, loaded.path) and save.absolute.parent == loaded.absolute.parent:
            self._say(f"{save.label} counts as newer than {loaded.label}, which the command has loaded")

    def _ask_verdict(self) -> dict[str, Any]:
        """Return the agent's verdict. Uncertainty never becomes UNREAD, which may stop the command."""
        saved = self._first_save.path if self._first_save else None
        has_declined = auto_resume.has_declined(self._command_files)
        is_automatic = auto_resume.is_resuming(self._command_files)
        try:
            verdict = dict(self._ask("run_read", saved=saved, automatic=is_automatic, declined=has_declined))
        except (CommandError, TimeoutError):
            return {"state": runs.SCANNING}
        if auto_resume.is_unchecked(self._command_files):  # so a read proves nothing
            verdict.update(state=runs.UNREAD, checkpoint=None, started_over_with=saved if has_declined else None)
        if verdict["state"] == runs.DOUBTFUL and saved is not None:  # the agent's own scan may have hidden the read
            verdict["state"] = runs.UNOBSERVED
        return verdict

    def _report(self, verdict: dict[str, Any], is_last: bool) -> None:
        """Tell the user what is new in the agent's verdict."""
        self.continued_series = verdict.get("continued_series", self.continued_series)
        chosen = self._checkpoint
        save = verdict.get("started_over_with")
        if save is not None and self._verdict is _Verdict.PENDING:
            self._verdict = _Verdict.SAVED_FIRST
            if self._judges:
                self._report_started_over(Checkpoint(chosen.root, save))
        has_only_loaded = is_last and verdict.get("checkpoint") is not None  # it had nothing left to train
        if (verdict["state"] == runs.READ or has_only_loaded) and not self.was_read:
            self._verdict = _Verdict.READ
            loaded = Checkpoint(chosen.root, verdict.get("checkpoint", chosen.path))
            message = f"{self._name} resumed from {loaded.label}"
            if loaded.path != chosen.path:
                message += f", which the command loaded instead of {chosen.label}"
            self._say(message)
            self._events.write_about("resumed", loaded)
        elif verdict["state"] == runs.UNOBSERVED and self._verdict is _Verdict.PENDING:
            self._verdict = _Verdict.UNOBSERVABLE
            self._say(f"cannot observe whether the command reads {chosen.label}; check the command's output")
            self._events.write_about("unverified", chosen)

    def _report_started_over(self, save: Checkpoint) -> None:
        """Warn that the command saved without reading its checkpoint. With `--require-resume`, also ask it to stop.

        Such a command loses all its progress at each preemption, and its new saves may replace the restored checkpoint.
        """
        self._events.write_about("not_resumed", self._checkpoint, saved=str(save.absolute))
        self._stop_if_required()
        if auto_resume.has_declined(self._command_files):  # it has told the user why
            return
        self.has_ignored_checkpoint = True
        restored = self._checkpoint.label
        self._say(
            f"warning: the command saved {save.label} without reading the restored {restored}, so it started over"
        )
        if self._options.arguments:
            self._say("check that --resume-args has the trainer's option to resume, and that --checkpoints fits it")
        else:
            self._say("pass the trainer's option to resume, as in --resume-args '--resume {path}'")

    def _stop_if_required(self) -> None:
        if self._options.required and self.stop is None:
            self.stop = StopRequest(time.time() + STOP_SECONDS, "--require-resume stops the run", at_once=True)
