"""Tells the user and the agent that a command has resumed with edited source files, has started over, or will."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from node.base.ipc.errors import CommandError
from node.base.ipc.runs import resumed_after_edits
from node.base.render.text import listed
from node.run.checkpoint import auto_resume
from node.run.checkpoint.injected.spore_auto_resume import UNSEEDED


class ResumptionReport:
    """Follows the markers of automatic resume. The host that has the run's lease sets `send`."""

    def __init__(self, run: str, say: Callable[[str], None]) -> None:
        self._run = run
        self._say = say
        self._edited = ""
        self._sent = ("", False, False)
        self.send: Callable[..., object] = lambda **facts: None

    @property
    def closing_remark(self) -> str:
        """The end of the last line of `spore run`."""
        return f"; it {resumed_after_edits(self._edited)}" if self._edited else ""

    def check(self, command_files: Path | None, started_over: bool) -> None:
        """Report what is new. If the agent does not answer, the next call tries again."""
        names = auto_resume.edited_files(command_files)
        edited = listed(names)
        if names and edited != self._edited:
            self._say(f"warning: {self._run} {resumed_after_edits(edited)}")
        self._edited = edited
        unseeded = UNSEEDED in auto_resume.markers(command_files)
        if (edited, started_over, unseeded) != self._sent:
            with suppress(CommandError, TimeoutError):
                self.send(edited=edited, started_over=started_over, unseeded=unseeded)
                self._sent = (edited, started_over, unseeded)
