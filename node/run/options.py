"""The options of `spore run`."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from node.commands.workflows.hints import location_options
from node.objectstore.locations import directory_in
from node.run.command.redaction import command_line
from node.run.hosts.launcher import Launch
from node.run.writer import directories
from protocol.runs.lines import Line


@dataclass(frozen=True, slots=True)
class ResumeOptions:
    """How the command gets its checkpoint."""

    arguments: tuple[str, ...] = ()  # with placeholders; added to the command if there is a checkpoint
    globs: tuple[str, ...] = ()  # select the checkpoints; without any, spore recognizes them
    anyway: Path | None = None  # a checkpoint that such a trainer gets although its training differs


@dataclass(frozen=True, slots=True)
class InputOption:
    """One `--input NAME[=DIR]`."""

    name: str
    folder: str = ""

    @staticmethod
    def parse(text: str) -> InputOption:
        """Split at the last `=`, because the name of a checkpoint often has one."""
        name, has_folder, folder = text.rpartition("=")
        if not has_folder:
            return InputOption(text.rstrip("/"))
        return InputOption(name.rstrip("/"), os.path.expanduser(folder))


@dataclass(frozen=True, slots=True)
class Options:
    """`folder` is the run's main directory, one of the `given` ones. `data` is the node's data directory."""

    name: str
    folder: Path
    data: Path
    command: Sequence[str]
    node: str | None
    keep_last: int
    to: str | None
    notice_signal: int | None
    wait_seconds: float
    again: bool
    force: bool
    launch: Launch = field(default_factory=Launch)
    hosts_seconds: float = 0.0  # to wait for the job's other hosts and ranks
    whole: bool = False
    resume: ResumeOptions = field(default_factory=ResumeOptions)
    events: Path | None = None
    given: tuple[Path, ...] = ()  # the real path of each `--dir`
    mkdir: bool = True  # the main directory exists when the command starts, even without a checkpoint
    safe_wait_seconds: float | None = None
    keeps_output: bool = True
    inputs: tuple[InputOption, ...] = ()
    newest_inputs: bool = False
    require_mount: bool = True  # refuse a directory of `--to` that would not outlive the machine
    require_resume: bool = True  # stop a command that starts over
    auto_resume: bool | None = None  # True passes checkpoints, None only labels saves, and False injects no code
    same_run: bool = False  # a changed command or working directory is still the same training
    fresh: bool = False  # start over, unless this line has done so before
    line: Line = field(default_factory=Line)  # for the snapshots; see `restoring.training`

    @property
    def flush_seconds(self) -> float:
        """How long the last flush may go without upload progress."""
        return self.wait_seconds if self.safe_wait_seconds is None else self.safe_wait_seconds

    @property
    def restore_options(self) -> list[str]:
        """The options with which `spore restore` finds this run, also in a shell without $SPORE_DIR.

        A warning about a protected snapshot prints them in its rollback command, so that the user can paste it.
        """
        return location_options(self.data, self.to)

    @property
    def shown_command(self) -> str:
        """The command line that others may read. It has no secrets, and is empty with `--no-log`."""
        return command_line(self.command) if self.keeps_output else ""

    def other_watch_names(self) -> dict[Path, str]:
        """Return the name under which each further directory is stored. Raises CommandError if two are too similar."""
        return directories.watch_names(self.name, self.other_folders)

    @property
    def other_folders(self) -> tuple[Path, ...]:
        """The directories that the run stores apart from its main one."""
        return directories.further_directories(self.folder, self.given, self.launch.hosts)

    @property
    def folders(self) -> tuple[Path, ...]:
        """All directories that the run stores, the main one first."""
        return (self.folder, *self.other_folders)

    @property
    def own_paths(self) -> list[Path]:
        """The real paths that spore itself writes while the command runs."""
        paths = (self.data, self.events, directory_in(self.to))
        return [Path(os.path.realpath(each)) for each in paths if each is not None]

    @property
    def unprotected(self) -> list[Path]:
        """The given directories that are in none of the run's."""
        return [each for each in self.given if not any(map(each.is_relative_to, self.folders))]
