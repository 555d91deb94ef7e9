"""Tells the user whether the command has resumed, and stops one that undoes the run's progress.

The agent decides both (`node.capture.watch.observation`), because only the agent can tell the command's reads from its
own, and can withhold a save before any other node has it. This process observes the files too, but only to tell a
restarted agent that it has missed no read.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from itertools import islice
from pathlib import Path
from typing import Any

from node.base.ipc import runs
from node.base.ipc.errors import CommandError
from node.capture.watch.evidence import candidates_in
from node.capture.watch.reads import Access, Reads
from node.run.checkpoint import auto_resume
from node.run.checkpoint.choice import Choice
from node.run.checkpoint.contents import Contents
from node.run.checkpoint.injected.spore_auto_resume import DECLINED, EXPECTED, RESUMING, UNCHECKED
from node.run.checkpoint.inventory import Checkpoint, state_files
from node.run.command.remedies import remedies_for
from node.run.command.supervisor import StopRequest
from node.run.events import Events
from node.run.options import Options
from node.saves.attempts import STOPPED, UNCONFIRMED
from node.saves.labels import write_label
from protocol.runs.depths import ANY_SERIES
from protocol.steps import is_behind

STOP_SECONDS = 30.0  # for a command to exit that did not resume


class _Verdict(Enum):
    """The verdict that the user was told last."""

    PENDING = auto()
    SAVED_FIRST = auto()  # not final, because a script that trains several models may still read it
    READ = auto()
    UNOBSERVABLE = auto()


class _Witness:
    """Notices whether any program opens one of some files, including the agent."""

    def __init__(self, files: Sequence[str]) -> None:
        self._files = files
        self._reads = Reads(files) if files else None
        self._was_opened = not files

    def was_opened(self) -> bool:
        """Whether a file may have been opened since the agent last knew of no read."""
        reads = self._reads
        if reads is not None and not self._was_opened:
            was_read = any(access is Access.READ for access, _ in reads.take())
            if was_read or reads.has_open_files or reads.is_blind:
                self._was_opened = True
                reads.close()
                self._reads = Reads(self._files)  # before the agent is asked, so that one of the two sees each read
        return self._was_opened

    def note_verdict(self, is_unread: bool) -> None:
        """Note whether the agent knows that the command has read nothing until the last call of `was_opened`."""
        if self._reads is None:
            return
        self._was_opened = not is_unread
        if not is_unread:
            self._reads.close()
            self._reads = None


def restored_files(options: Options) -> list[str]:
    """Return the files whose reads may show a resume, or more than `runs.WITNESSED_FILES_MAX` of them."""

    def find() -> Iterator[str]:
        for folder in options.folders:
            for path, entry in candidates_in(str(folder), options.resume.globs):
                if entry.is_file(follow_symlinks=False):
                    yield f"{folder}/{path}"

    return list(islice(find(), runs.WITNESSED_FILES_MAX + 1))


class Verification:
    """Follows a command that begins with the files of an earlier attempt, and with the checkpoint that spore may know.

    `ask` sends a request about the watch of that checkpoint's directory, or else of the main one, to the agent. Only
    the first host `judges`, because the others may get the state from it instead of from their disks. `options` has
    the agent's data directory.
    """

    def __init__(
        self,
        choice: Choice,
        options: Options,
        judges: bool,
        ask: Callable[..., Any],
        command_files: Path | None,
        say: Callable[[str], None],
        events: Events,
    ) -> None:
        checkpoint = self._checkpoint = choice.checkpoint
        self._passed = choice.certain
        self._root = checkpoint.root if checkpoint else options.folder
        self._options = options
        self._judges = judges
        self._ask = ask
        self._say = say
        self._events = events
        self._command_files = command_files  # where automatic resume reports its decisions
        self._verdict = _Verdict.PENDING
        self._is_required = judges and options.require_resume
        self._started_ns = b""
        self._written_label = b""
        self._has_saved = False
        self._witness = _Witness(())
        self.continued_series: list[str] = []  # see `protocol.runs.depths.Descent`
        self.has_started_over = False  # and the command goes on
        self.stop: StopRequest | None = None  # set if the command must not go on

    @property
    def was_read(self) -> bool:
        """Whether the agent has seen the command open the checkpoint."""
        return self._verdict is _Verdict.READ

    def begin(self, restored: Sequence[str], uses_depths: bool) -> None:
        """Have the agent observe the command. Do not open the `restored_files` any more."""
        chosen = self._checkpoint
        with suppress(OSError, CommandError):  # `check` reports that reads are not observed
            files = state_files(chosen)[: runs.READ_FILES_MAX] if chosen and self._is_certain(chosen) else []
            path = chosen.path if chosen else None
            self._ask("run_expect", files=files, checkpoint=path, depths=uses_depths, required=self._is_required)
            if len(restored) <= runs.WITNESSED_FILES_MAX:
                self._witness = _Witness([*restored, *(f"{self._root}/{path}" for path in files)])
        self._started_ns = b"%d" % time.time_ns()
        self._label(self._started_ns)

    def _is_certain(self, chosen: Checkpoint) -> bool:
        """Whether a checkpoint is no setting and no cache, even if the run has written it only once."""
        resume = self._options.resume
        is_declared = bool(resume.arguments or resume.globs)
        has_training_state = chosen.contents is Contents.FULL and chosen.step != 0
        return is_declared or has_training_state or chosen.absolute.is_dir()

    def _label(self, label: bytes) -> None:
        """Say whether the next attempt on this disk may trust the command's files, in case the machine dies now."""
        if self._is_required and label != self._written_label:
            self._written_label = label
            for folder in self._options.folders:
                write_label(folder, self._options.data, UNCONFIRMED, label)

    def check(self, saves: Sequence[Checkpoint], is_last: bool) -> None:
        """Ask the agent whether the command has resumed, and act on each new verdict once.

        `saves` are those since the last call.
        """
        markers = auto_resume.markers(self._command_files)
        is_declined = DECLINED in markers or EXPECTED in markers  # and the user was told why
        is_open = self._verdict in (_Verdict.PENDING, _Verdict.SAVED_FIRST)
        if self.stop is not None or not (is_open or saves or is_declined or is_last):
            return
        is_first_save = bool(saves) and not self._has_saved
        self._has_saved |= bool(saves)
        try:
            verdict = self._ask_verdict(automatic=RESUMING in markers, declined=is_declined)
        except CommandError, TimeoutError:  # uncertainty must not stop the command
            return
        state = verdict["state"]
        if state == runs.STARTED_OVER or (is_declined and self._options.require_resume):
            self._stop(verdict, is_declined)
            return
        self.has_started_over |= DECLINED in markers
        if UNCHECKED not in markers:  # until then, a read proves nothing
            self._report(verdict, is_declined, is_last)
        if is_first_save:
            self._note_lower_number(saves[0])
        is_unconfirmed = state == runs.UNREAD and verdict["started_over_with"] is None and not is_last
        self._label(self._started_ns if is_unconfirmed else b"")

    def _ask_verdict(self, **facts: object) -> Any:
        """Ask the agent. A restarted one observes again from its first answer on, and the witness covers the gap."""
        self._witness.was_opened()
        verdict = self._ask("run_read", **facts)
        if verdict["state"] == runs.RESTARTED:
            verdict = self._ask("run_read", **facts, opened=self._witness.was_opened())
        self._witness.note_verdict(is_unread=verdict["state"] == runs.UNREAD and verdict["checkpoint"] is None)
        return verdict

    def _note_lower_number(self, save: Checkpoint) -> None:
        """Say so if a resumed command counts from the start. It may also have discarded what it has read."""
        loaded = self._checkpoint
        if loaded is None or ANY_SERIES not in self.continued_series:
            return
        if save.absolute.parent == loaded.absolute.parent and is_behind(save.path, loaded.path):
            self._say(f"{save.path} counts as newer than {loaded.label}, which the command has loaded")

    def _report(self, verdict: dict[str, Any], is_declined: bool, is_last: bool) -> None:
        """Tell the user what is new in the agent's verdict."""
        self.continued_series = verdict["continued_series"]
        chosen = self._checkpoint
        state = verdict["state"]
        if self._judges and not is_declined:
            self._report_unread(verdict)
        has_only_loaded = is_last and verdict["checkpoint"] is not None and verdict["started_over_with"] is None
        is_unobserved = state == runs.UNOBSERVED or (state == runs.DOUBTFUL and self._has_saved)
        if (state == runs.READ or has_only_loaded) and not self.was_read:
            self._verdict = _Verdict.READ
            loaded = Checkpoint(self._root, verdict["checkpoint"])
            message = f"{self._options.name} resumed from {loaded.label}"
            if chosen is not None and loaded.path != chosen.path:
                message += f", which the command loaded instead of {chosen.label}"
            self._say(message)
            self._events.write_about("resumed", loaded)
        elif is_unobserved and self._verdict is _Verdict.PENDING:
            self._verdict = _Verdict.UNOBSERVABLE
            if chosen is not None:
                self._say(f"cannot observe whether the command reads {chosen.label}; check the command's output")
                self._events.write_about("unverified", chosen)

    def _report_unread(self, verdict: dict[str, Any]) -> None:
        """Report a command that goes on without having resumed. It is known to have started over only by an offence."""
        save = verdict["started_over_with"]
        offence = self._describe_offence(verdict)
        if offence and not self.has_started_over:
            self.has_started_over = True
            self._note_saved_first(save)
            self._say(f"warning: {offence}, so it started over; {remedies_for(self._options, self._passed)[0]}")
        elif save is not None and self._verdict is _Verdict.PENDING:
            self._note_saved_first(save)
            self._say(f"the command saved {save} {self._unread}, which is right if it skips finished work")

    def _note_saved_first(self, save: str | None) -> None:
        if self._verdict is not _Verdict.SAVED_FIRST:
            self._verdict = _Verdict.SAVED_FIRST
            self._events.write_about("not_resumed", self._checkpoint, saved=save and str(self._root / save))

    @property
    def _unread(self) -> str:
        return f"without reading the restored {self._checkpoint.label if self._checkpoint else 'saves'}"

    def _describe_offence(self, verdict: dict[str, Any]) -> str:
        """Say how the command has undone the run's progress, or return ""."""
        if deleted := verdict.get("deleted"):
            return f"the command deleted {deleted} {self._unread}"
        if rewritten := verdict.get("rewritten"):
            return f"the command wrote {rewritten} again {self._unread}"
        return ""

    def _stop(self, verdict: dict[str, Any], is_declined: bool) -> None:
        """Stop the command, and say how to go on. Unless it has resumed an earlier model, its files do not count."""
        self._note_saved_first(verdict.get("rewritten"))
        if verdict["state"] == runs.STARTED_OVER:
            self._label(self._started_ns + STOPPED)
            what = self._describe_offence(verdict) or f"the command trains {self._unread}"
            self._say(f"{what}, so it has started over, and the run stays as it was")
        for remedy in remedies_for(self._options, self._passed, is_declined):
            self._say(remedy)
        self.stop = StopRequest(time.time() + STOP_SECONDS, "the command did not resume", at_once=True)
