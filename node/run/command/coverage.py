"""Warns if the run's directories do not receive the command's checkpoints, and names its files outside them."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path

from node.base.render.text import in_bytes
from node.run.checkpoint.inventory import NAMES_CHECKPOINTS, Scan
from node.run.command.outside import OutsideWrites
from node.run.events import Events
from node.saves.names import may_be_save
from protocol import shell
from protocol.steps import step_of
from storage.portable.walk import ignore_error, walk

SLOW_START_NS = 1_800 * 10**9  # for downloads and compilation; after that, empty directories are worth a remark
SEARCH_SECONDS = 5.0  # for files outside the run's directories; the working directory may be a slow mount
STOPPED_SEARCH_SECONDS = 1.0  # a preemption notice leaves only a few seconds to record the run's end
NAMED_MAX = 5  # of those files, so that the message stays short
NAMES_MAX = 200  # that are examined behind one symlink, which may lead to a large data set


class Coverage:
    """Follows the scans of one attempt. Hosts other than the first need not save anything."""

    def __init__(
        self,
        folders: Sequence[Path],
        is_first_host: bool,
        say: Callable[[str], None],
        events: Events,
        own_paths: Sequence[Path] = (),
    ) -> None:
        """`own_paths` are those that spore itself writes during the attempt."""
        self._folders = folders
        self._say = say
        self._events = events
        self._is_first_host = is_first_host
        self._started_ns = time.time_ns()
        self._outside = OutsideWrites()
        self._without = (*folders, *own_paths)
        self._has_noted_slow_start = False
        self._has_files = False  # in the last scan
        self.has_had_files = False  # at any time in this attempt
        self._unprotected: dict[Path, Path] = {}  # outside directories with checkpoints, each with a link to it

    @property
    def gap(self) -> str:
        """Why it would be wrong to say that the run's files are safe, or "".

        The attempt's last message shows this instead of "safe", because a flush also succeeds for a directory that has
        no checkpoints.
        """
        for folder, link in self._unprotected.items():
            return f"the checkpoints in {folder} are not stored, because {link} is only a symlink"
        if not self._is_first_host:
            return ""
        if not self.has_had_files:
            return f"nothing was stored, because {self._subject} no files"
        return "" if self._has_files else f"{self._subject} no files any more"

    @property
    def _subject(self) -> str:
        """The beginning of a sentence about the run's directories, such as "/a has" or "/a and /b have"."""
        names = " and ".join(map(str, self._folders))
        return f"{names} has" if len(self._folders) == 1 else f"{names} have"

    def check(self, scan: Scan) -> None:
        """Warn of saves behind a symlink, which a preemption would lose. Remark once on a long time without files."""
        for link in scan.links:
            self._check_link(link)
        self._has_files = scan.has_files
        self.has_had_files |= scan.has_files
        is_slow = time.time_ns() > self._started_ns + SLOW_START_NS
        if is_slow and self._is_empty and not self._has_noted_slow_start:
            self._has_noted_slow_start = True
            self._say(f"{self._subject} no files yet; spore stores only what the command writes there")
            self._name_outside_files(SEARCH_SECONDS)

    def finish(self, was_stopped: bool) -> None:
        """Name the files that the run does not store, and warn if the command has ended without writing any other."""
        self._name_outside_files(STOPPED_SEARCH_SECONDS if was_stopped else SEARCH_SECONDS)
        if self._is_empty and not was_stopped:
            self._say(f"warning: {self._subject} no files to protect; check that --dir is where the command saves")
            self._events.write("warning", kind="empty", path=str(self._folders[0]))

    @property
    def _is_empty(self) -> bool:
        """Whether the directories should have had files, and no warning of a symlink explains why they had none."""
        return self._is_first_host and not self.has_had_files and not self._unprotected

    def _name_outside_files(self, seconds: float) -> None:
        """Name the largest files that have changed in the working directory."""
        sizes = self._outside.files(self._without, seconds)
        named = [f"{os.path.relpath(path)} ({in_bytes(size)})" for path, size in islice(sizes.items(), NAMED_MAX)]
        if len(sizes) > NAMED_MAX:
            named.append(f"and {len(sizes) - NAMED_MAX:,} more")
        if named:
            self._say(f"changed outside --dir, and not stored with this run: {', '.join(named)}")

    def _check_link(self, link: Path) -> None:
        """Warn once if a symlink leads to saves outside the run's directories. A snapshot stores only the link.

        A new machine would therefore lack those saves. The directory is remembered, so that `gap` keeps the last
        message from saying "safe".
        """
        target = Path(os.path.realpath(link))
        is_known = any(target.is_relative_to(folder) for folder in (*self._folders, *self._unprotected))
        if is_known or not self._has_saves(link, target):
            return
        contains_checkpoints = os.path.isdir(target) and step_of(target.name) is None  # rather than being one
        folder = target if contains_checkpoints else target.parent
        self._unprotected[folder] = link
        self._say(f"warning: {link} is a symlink, so {target} is not protected; add {shell.command('--dir', folder)}")
        self._events.write("warning", kind="symlink", path=str(link))

    def _has_saves(self, link: Path, target: Path) -> bool:
        """Whether a link is named like a checkpoint directory, or the command has saved behind it.

        A link to a data set or a base model is neither.
        """
        try:
            if not target.is_dir():
                return may_be_save(target.name) and target.stat().st_mtime_ns >= self._started_ns
            if re.fullmatch(r"checkpoints?|ckpts?", link.name):
                return True
            nearest = islice(walk(target, ignore_error), NAMES_MAX)  # Lightning saves in `version_0/checkpoints`
            named = [entry for _, entry in nearest if _is_named_like_save(entry.name)]
            return any(entry.stat().st_mtime_ns >= self._started_ns for entry in named)
        except OSError:
            return False


def _is_named_like_save(name: str) -> bool:
    """Whether a name suggests a checkpoint file, or a directory of checkpoints."""
    return may_be_save(name) or NAMES_CHECKPOINTS.search(name) is not None
