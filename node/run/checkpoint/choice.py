"""Chooses the checkpoint that the command gets, and refuses to guess among the different files of one save."""

import os
import re
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.run.checkpoint.contents import fingerprint_of
from node.run.checkpoint.environment import RESUME_VARIABLE
from node.run.checkpoint.inventory import Checkpoint
from node.run.checkpoint.one_save import main_parts, other_parts
from node.run.checkpoint.ranking import CANDIDATES_MAX
from node.run.checkpoint.resume_arguments import filled, needs_path, needs_step
from node.run.checkpoint.seeds import SCRIPT_BYTES_MAX
from node.run.options import Options
from node.saves.checkpoint_globs import selects
from protocol import shell
from protocol.errors import Code
from protocol.steps import suitability_of

COMPARED_MAX = 8  # parts whose contents are compared, which takes a few reads each
NAMED_MAX = 3  # paths in one message

_NUMBER = re.compile(r"[0-9]+(?:\.[0-9]+)?")


@dataclass(frozen=True, slots=True)
class Choice:
    """The checkpoint to resume from. `rivals` are other files of its save that differ from it, and rank as high."""

    checkpoint: Checkpoint | None = None
    rivals: tuple[Checkpoint, ...] = ()

    @property
    def certain(self) -> Checkpoint | None:
        """The checkpoint whose path the command may get."""
        return None if self.rivals else self.checkpoint


class Selector:
    """Makes the choice before the command starts, and again after each save. `choice` is the latest one."""

    def __init__(self, options: Options, say: Callable[[str], None]) -> None:
        self._options = options
        self._say = say
        self._fingerprints: dict[Checkpoint, Hashable] = {}  # for the restored parts and the latest ones
        self._restored: set[Checkpoint] = set()
        self._restored_folders: set[str] = set()
        self._had_rivals = False  # in the previous scan
        self._has_warned = False
        self.choice = Choice()

    def begin(self, order: Sequence[Checkpoint], agreed: Sequence[str]) -> None:
        """Choose among the restored checkpoints, which no later call opens, because that would pass for a resume.

        `agreed` has the multi-host saves of the step from which all hosts must resume, newest first.
        """
        if agreed:
            self._choose_agreed(order, agreed)
        else:
            self.update(order)
        self._restored = set(order)
        self._restored_folders = {each.path for each in order if each.file_marks}

    def arguments(self) -> list[str]:
        """Return the arguments that make the command resume from the chosen checkpoint."""
        checkpoint = self.choice.checkpoint
        template = self._options.resume.arguments
        if checkpoint is None or (checkpoint.step is None and needs_step(template)):
            return []
        return filled(template, str(checkpoint.absolute), checkpoint.step)

    def _choose_agreed(self, order: Sequence[Checkpoint], agreed: Sequence[str]) -> None:
        """Choose by the names alone, because each host has other files of these saves. A glob may select a file."""
        globs = self._options.resume.globs
        selected = [path for path in agreed if selects(globs, path)]
        paths = sorted(selected or agreed, key=suitability_of, reverse=True)
        saves = [Checkpoint(self._options.folder, path) for path in paths]
        same_step = [each for each in order if each.step is not None and each.step == saves[0].step]
        if globs and same_step and not selected:
            self.update(same_step)
            return
        others = [part.checkpoint for part in other_parts(saves)]
        first, *rivals = main_parts([saves[0], *others])
        self.choice = Choice(first, tuple(rivals))

    def update(self, order: Sequence[Checkpoint]) -> None:
        """Choose among ranked checkpoints. If the command takes a number, a name with a step wins."""
        if needs_step(self._options.resume.arguments):
            order = [each for each in order if each.step is not None] or order
        if not order:
            self.choice = Choice()
            return
        newest = order[0]
        parts = other_parts(order[:CANDIDATES_MAX])
        others = [part.checkpoint for part in parts]
        behind = [part for part in parts if part.saved_with != newest]
        likeliest = main_parts([newest, *others])
        self._take_fingerprints([newest, *(part.saved_with for part in behind[:1]), *likeliest, *others])
        # A copy of the previous save, such as a milestone, is no part of a later one.
        outdated = {part.checkpoint for part in behind if self._are_copies(part.checkpoint, part.saved_with)}
        first, *rest = main_parts([newest, *(each for each in others if each not in outdated)])
        rivals = [each for each in rest if not self._are_copies(each, first)]
        self.choice = Choice(first, tuple(rivals))

    def _take_fingerprints(self, parts: Sequence[Checkpoint]) -> None:
        """Read the fingerprints of a save that has several parts, and forget those of the command's earlier saves."""
        compared = list(dict.fromkeys(parts))[:COMPARED_MAX]
        kept = {each: value for each, value in self._fingerprints.items() if each in self._restored or each in compared}
        self._fingerprints = kept
        if len(compared) == 1:
            return
        for each in compared:
            is_restored = each in self._restored or each.path in self._restored_folders
            if each not in kept and not is_restored:
                kept[each] = fingerprint_of(each.absolute)

    def _are_copies(self, one: Checkpoint, other: Checkpoint) -> bool:
        fingerprint = self._fingerprints.get(one)
        return fingerprint is not None and fingerprint == self._fingerprints.get(other)

    @property
    def refusal(self) -> str:
        """Why a command that started now could not get the path that it needs, or ""."""
        if self.choice.rivals and needs_path(self._options.resume.arguments):
            return self._describe_rivals("spore cannot choose {path}")
        return ""

    def require_usable(self) -> None:
        """Raise CommandError if the command cannot get its checkpoint. It would start over, or load a wrong file."""
        checkpoint = self.choice.checkpoint
        if checkpoint is not None and checkpoint.step is None and needs_step(self._options.resume.arguments):
            message = f"--resume-args has {{step}}, but the name of {checkpoint.label} has no step"
            raise CommandError(f"{message}; use {{path}} or --checkpoints", EXIT_USAGE, code=Code.INVALID_REQUEST)
        if refusal := self.refusal:
            raise CommandError(refusal, EXIT_USAGE, code=Code.INVALID_REQUEST)
        if self.choice.rivals:
            self._warn_once()

    def warn_of_rivals(self, is_last_scan: bool) -> None:
        """Say once that the next attempt will get no path. One scan is no proof, because it may see half of a save."""
        has_rivals = bool(self.choice.rivals)
        if has_rivals and (self._had_rivals or is_last_scan):
            self._warn_once()
        self._had_rivals = has_rivals

    def _warn_once(self) -> None:
        """Warn, unless the command shows no sign of using the path. It then finds its own checkpoints."""
        if self._has_warned:
            return
        self._has_warned = True
        if needs_path(self._options.resume.arguments):
            self._say("warning: " + self._describe_rivals("the next attempt will refuse {path}"))
        elif any(map(_mentions_variable, self._options.command)):
            self._say("warning: " + self._describe_rivals(f"spore leaves ${RESUME_VARIABLE} unset"))

    def _describe_rivals(self, consequence: str) -> str:
        """Name the files and the remedy. The example must select later saves too, and none of the other files."""
        first = self.choice.checkpoint
        assert first is not None, "it has rivals"
        paths = [first.path, *(each.path for each in self.choice.rivals)]
        listed = ", ".join(paths[:NAMED_MAX]) + (", …" if len(paths) > NAMED_MAX else "")
        problem = f"one save has several different files ({listed}), so {consequence}"
        remedy = "select the one that the command loads with --checkpoints"
        for example in (first.absolute.name, first.path):
            glob = _NUMBER.sub("*", example)
            if [path for path in paths if selects([glob], path)] == [first.path]:
                return f"{problem}; {remedy}, as in `{shell.command('--checkpoints', glob)}`"
        return f"{problem}; {remedy}"


def _mentions_variable(word: str) -> bool:
    """Whether a word of the command, or the script that it names, has the name of `$SPORE_RESUME_FROM`."""
    if word.endswith((".py", ".sh")) and os.path.isfile(word):
        with suppress(OSError), open(word, "rb") as script:
            return RESUME_VARIABLE.encode() in script.read(SCRIPT_BYTES_MAX)
    return RESUME_VARIABLE in word
