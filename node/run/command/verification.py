"""Finds out whether the command reads the restored checkpoint before it saves, and tells the user.

The agent observes the reads, because only the agent can tell them from its own.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import Any

from node.ipc import runs
from node.ipc.errors import CommandError
from node.run.checkpoint.inventory import Checkpoint, state_files
from node.run.command.supervisor import StopRequest
from node.run.events import Events
from node.run.options import ResumeOptions
from protocol.errors import Code

STOP_SECONDS = 30.0  # for a command to exit that did not resume


class _Verdict(Enum):
    """What is known of the command's use of its checkpoint."""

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
        is_resuming: Callable[[], bool],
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
        self._is_resuming = is_resuming  # if so, the command saves a model that it has resumed, maybe an earlier one
        self._verdict = _Verdict.PENDING
        self._first_save: Checkpoint | None = None
        self.stop: StopRequest | None = None  # set if the command must not go on

    @property
    def was_read(self) -> bool:
        """Whether the agent has seen the command open the checkpoint."""
        return self._verdict is _Verdict.READ

    def begin(self, equivalents: Sequence[Checkpoint]) -> None:
        """Have the agent observe reads of these checkpoints' state files. This process must not open them any more.

        One checkpoint gets at most half of the limit, so that the files of an equivalent one are observed too.
        """
        with suppress(OSError, CommandError):  # `check` reports that reads are not observed
            files = []
            for checkpoint in equivalents:
                files += state_files(checkpoint)[: runs.READ_FILES_MAX // 2]
            self._ask("run_expect", files=files[: runs.READ_FILES_MAX])

    def check(self, saves: Sequence[Checkpoint]) -> None:
        """Ask the agent whether the checkpoint was read, and report each new verdict once.

        `saves` are those since the last call. A save before any read means that the command has started over. Without
        this report, the user might not notice that each preemption discards all progress.
        """
        before = self._verdict
        if before in (_Verdict.READ, _Verdict.UNOBSERVABLE) or (before is _Verdict.SAVED_FIRST and not saves):
            return
        if self._first_save is None and saves and not self._is_resuming():
            self._first_save = saves[0]
        state = self._read_state()
        if state == runs.READ:
            self._verdict = _Verdict.READ
            self._say(f"{self._name} resumed from {self._checkpoint.label}")
            self._events.write_about("resumed", self._checkpoint)
        elif state == runs.UNOBSERVED:
            self._verdict = _Verdict.UNOBSERVABLE
            if before is _Verdict.PENDING:
                label = self._checkpoint.label
                self._say(f"cannot observe whether the command reads {label}; check the command's output")
                self._events.write_about("unverified", self._checkpoint)
        elif state == runs.UNREAD and self._first_save is not None and before is _Verdict.PENDING:
            self._verdict = _Verdict.SAVED_FIRST
            if self._judges:
                self._report_started_over(self._first_save)

    def _read_state(self) -> str:
        """Return what the agent has seen of the reads. Uncertainty never becomes UNREAD, which may stop the command."""
        try:
            state = str(self._ask("run_read")["state"])
        except CommandError as error:
            return runs.UNOBSERVED if error.code is Code.UNSUPPORTED_REQUEST else runs.SCANNING
        except TimeoutError:
            return runs.SCANNING
        if state == runs.DOUBTFUL and self._first_save is not None:  # the agent's own scan may have hidden the read
            return runs.UNOBSERVED
        return state

    def _report_started_over(self, save: Checkpoint) -> None:
        """Warn that the command saved without reading its checkpoint. With `--require-resume`, also ask it to stop.

        Such a command loses all its progress at each preemption, and its new saves may replace the restored checkpoint.
        """
        restored = self._checkpoint.label
        self._say(
            f"warning: the command saved {save.label} without reading the restored {restored}, so it started over"
        )
        if self._options.arguments:
            self._say("check that --resume-args has the trainer's option to resume, and that --checkpoints fits it")
        else:
            self._say("pass the trainer's option to resume, as in --resume-args '--resume {path}'")
        self._events.write_about("not_resumed", self._checkpoint, saved=str(save.absolute))
        if self._options.required:
            self.stop = StopRequest(time.time() + STOP_SECONDS, "--require-resume stops the run", at_once=True)
