"""Tells the user whether the command has resumed, and stops one that would replace the run's progress.

The agent decides both (`node.capture.watch.read_probe`), because only the agent can tell the command's reads from its
own, and can withhold a save before any other node has it. This process observes the files too, but only to tell a
restarted agent that it has missed no read.
"""

import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

from node.base.ipc import runs
from node.base.ipc.errors import CommandError
from node.capture.watch.reads import Reads
from node.run.checkpoint import auto_resume
from node.run.checkpoint.injected.spore_auto_resume import DECLINED, EXPECTED, RESUMING, UNCHECKED
from node.run.checkpoint.inventory import Checkpoint, state_files
from node.run.checkpoint.ranking import equivalents
from node.run.command.supervisor import StopRequest
from node.run.events import Events
from node.run.options import Options
from node.saves.attempts import UNCONFIRMED
from node.saves.labels import write_label
from protocol.runs.resuming import ANY_SERIES, adds_progress, is_same_training
from protocol.steps import is_behind

STOP_SECONDS = 30.0  # for a command to exit that did not resume
WAYS_TO_RESUME = (
    "to resume, add --auto-resume for Transformers or Lightning, pass the trainer's own option as in "
    "--resume-args '--resume {path}', or load $SPORE_RESUME_FROM in the script"
)


class _Verdict(Enum):
    """The verdict that the user was told last."""

    PENDING = auto()
    SAVED_FIRST = auto()  # not final, because a script that trains several models may still read it
    READ = auto()
    UNOBSERVABLE = auto()


class _Witness:
    """Notices whether any program opens one of some files, including the agent."""

    def __init__(self, root: Path, files: Sequence[str]) -> None:
        self._observe = partial(Reads, str(root), dict.fromkeys(files, ""))
        self._reads = self._observe() if files else None
        self._was_opened = not files

    def was_opened(self) -> bool:
        """Whether a file may have been opened since the agent last knew of no read."""
        reads = self._reads
        if reads is not None and not self._was_opened:
            reads.poll()
            if reads.is_blind or reads.checkpoints:
                self._was_opened = True
                reads.close()
                self._reads = self._observe()  # before the agent is asked, so that one of the two sees each read
        return self._was_opened

    def note_verdict(self, is_unread: bool) -> None:
        """Note whether the agent knows that the command has read nothing until the last call of `was_opened`."""
        if self._reads is None:
            return
        self._was_opened = not is_unread
        if not is_unread:
            self._reads.close()
            self._reads = None


class Verification:
    """Follows one restored checkpoint. `ask` sends a request about the watch of its directory to the agent.

    Only the first host `judges`, because the others may get the state from it instead of from their disks. `options`
    has the agent's data directory.
    """

    def __init__(
        self,
        checkpoint: Checkpoint,
        options: Options,
        judges: bool,
        ask: Callable[..., Any],
        command_files: Path | None,
        say: Callable[[str], None],
        events: Events,
    ) -> None:
        self._checkpoint = checkpoint
        self._options = options
        self._judges = judges
        self._ask = ask
        self._say = say
        self._events = events
        self._command_files = command_files  # where automatic resume reports its decisions
        self._verdict = _Verdict.PENDING
        self._is_unconfirmed = judges and options.require_resume  # and the directory's label says so
        self._first_save: str | None = None
        self._earlier: Collection[str] = ()  # the restored checkpoints
        self._witness = _Witness(checkpoint.root, ())
        self.continued_series: list[str] = []  # see `protocol.runs.resuming.Descent`
        self.has_started_over = False  # and the command goes on
        self.stop: StopRequest | None = None  # set if the command must not go on

    @property
    def was_read(self) -> bool:
        """Whether the agent has seen the command open the checkpoint."""
        return self._verdict is _Verdict.READ

    def begin(self, order: Sequence[Checkpoint], uses_depths: bool) -> None:
        """Have the agent observe reads of the checkpoint, and of its equivalents in `order`. Do not open them any more.

        One checkpoint gets at most half of the limit, so that the files of an equivalent one are observed too.
        If the machine dies before the verdict, a label keeps the next attempt on this disk from trusting the saves.
        """
        self._earlier = {each.path for each in order}
        required = self._is_unconfirmed
        with suppress(OSError, CommandError):  # `check` reports that reads are not observed
            files = []
            for checkpoint in equivalents(self._checkpoint, order):
                files += state_files(checkpoint)[: runs.READ_FILES_MAX // 2]
            observed = files[: runs.READ_FILES_MAX]
            path = self._checkpoint.path
            response = self._ask("run_expect", files=observed, checkpoint=path, depths=uses_depths, required=required)
            self._witness = _Witness(self._checkpoint.root, response["files"])
        if required:
            self._label(b"%d" % time.time_ns())

    def _label(self, started_ns: bytes) -> None:
        for folder in self._options.folders:
            write_label(folder, self._options.data, UNCONFIRMED, started_ns)

    def check(self, saves: Sequence[str], is_last: bool) -> None:
        """Ask the agent whether the checkpoint was read, and act on each new verdict once.

        `saves` are the paths of those since the last call.
        """
        markers = auto_resume.markers(self._command_files)
        is_declined = DECLINED in markers or EXPECTED in markers  # and the user was told why
        is_open = self._verdict in (_Verdict.PENDING, _Verdict.SAVED_FIRST)
        if self.stop is not None or not (is_open or saves or is_declined or is_last):
            return
        is_first_save = self._first_save is None
        if is_first_save:
            self._first_save = next((save for save in saves if is_same_training(save, self._checkpoint.path)), None)
        try:
            verdict = self._ask_verdict(saved=self._first_save, automatic=RESUMING in markers, declined=is_declined)
        except CommandError, TimeoutError:  # uncertainty must not stop the command
            return
        if verdict["state"] == runs.STARTED_OVER or (is_declined and self._options.require_resume):
            self._stop(is_reverted=verdict["state"] == runs.STARTED_OVER)
            return
        self.has_started_over |= DECLINED in markers
        if UNCHECKED not in markers:  # until then, a read proves nothing
            self._report(verdict, is_declined, is_last)
        if is_first_save:
            self._note_lower_number()
        has_progress = any(adds_progress(save, self._checkpoint.path, self._earlier) for save in saves)
        if self._is_unconfirmed and (has_progress or is_last or verdict["state"] != runs.UNREAD):
            self._is_unconfirmed = False
            self._label(b"")

    def _ask_verdict(self, **facts: object) -> Any:
        """Ask the agent. A restarted one observes again from its first answer on, and the witness covers the gap."""
        self._witness.was_opened()
        verdict = self._ask("run_read", **facts)
        if verdict["state"] == runs.RESTARTED:
            verdict = self._ask("run_read", **facts, opened=self._witness.was_opened())
        self._witness.note_verdict(is_unread=verdict["state"] == runs.UNREAD and verdict["checkpoint"] is None)
        return verdict

    def _note_lower_number(self) -> None:
        """Say so if a resumed command counts from the start. It may also have discarded what it has read."""
        loaded = self._checkpoint
        save = self._first_save or loaded.path
        is_beside = (loaded.root / save).parent == loaded.absolute.parent
        if ANY_SERIES in self.continued_series and is_beside and is_behind(save, loaded.path):
            self._say(f"{save} counts as newer than {loaded.label}, which the command has loaded")

    def _report(self, verdict: dict[str, Any], is_declined: bool, is_last: bool) -> None:
        """Tell the user what is new in the agent's verdict."""
        self.continued_series = verdict["continued_series"]
        chosen = self._checkpoint
        state = verdict["state"]
        if verdict["started_over_with"] is not None and self._verdict is _Verdict.PENDING:
            self._verdict = _Verdict.SAVED_FIRST
            if self._judges:
                self._report_saved_first(Checkpoint(chosen.root, verdict["started_over_with"]), is_declined)
        has_only_loaded = is_last and verdict["checkpoint"] is not None  # it had nothing left to train
        is_unobserved = state == runs.UNOBSERVED or (state == runs.DOUBTFUL and self._first_save is not None)
        if (state == runs.READ or has_only_loaded) and not self.was_read:
            self._verdict = _Verdict.READ
            loaded = Checkpoint(chosen.root, verdict["checkpoint"])
            message = f"{self._options.name} resumed from {loaded.label}"
            if loaded.path != chosen.path:
                message += f", which the command loaded instead of {chosen.label}"
            self._say(message)
            self._events.write_about("resumed", loaded)
        elif is_unobserved and self._verdict is _Verdict.PENDING:
            self._verdict = _Verdict.UNOBSERVABLE
            self._say(f"cannot observe whether the command reads {chosen.label}; check the command's output")
            self._events.write_about("unverified", chosen)

    def _report_saved_first(self, save: Checkpoint, is_declined: bool) -> None:
        """Report a save without a read. If the command had to resume, that save has replaced nothing."""
        self._events.write_about("not_resumed", self._checkpoint, saved=str(save.absolute))
        message = f"the command saved {save.label} without reading the restored {self._checkpoint.label}"
        if self._options.require_resume:
            self._say(f"{message}, which is right if it skips finished work")
        elif not is_declined:
            self.has_started_over = True
            self._say(f"warning: {message}, so it started over; {WAYS_TO_RESUME}")

    def _stop(self, is_reverted: bool) -> None:
        """Stop the command, and say how to go on. Unless it has resumed an earlier model, its files do not count."""
        restored = self._checkpoint
        if self._verdict is not _Verdict.SAVED_FIRST:
            saved = str(restored.root / self._first_save) if self._first_save else None
            self._events.write_about("not_resumed", restored, saved=saved)
        if is_reverted:
            self._say(f"the command started over without reading the restored {restored.label}, so the run stays there")
        self._say(WAYS_TO_RESUME)
        self._say("to start over, add --fresh; --no-require-resume lets every save count")
        self.stop = StopRequest(time.time() + STOP_SECONDS, "the command did not resume", at_once=True)
