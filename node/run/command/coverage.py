"""Warns if the run's directories do not receive the command's checkpoints."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from node.run.checkpoint.inventory import NAMES_CHECKPOINTS, Scan
from node.run.events import Events
from node.saves.names import may_be_save
from protocol import shell
from protocol.retention.regressions import is_input
from protocol.steps import step_of
from storage.portable.walk import ignore_error, walk

EMPTY_SECONDS = 60.0  # between searches for saves elsewhere, while the run's directories are empty
SLOW_START_NS = 1_800 * 10**9  # for downloads and compilation; after that, empty directories are worth a remark
ELSEWHERE_NAMES_MAX = 2_000  # that one such search examines, nearest to the working directory first
NAMES_MAX = 200  # that are examined behind one symlink, which may lead to a large data set

_TRAINING_STATE = re.compile(r"(?:checkpoint|ckpt|step|epoch|iter)[-_=]?[0-9]|\b(?:checkpoint|ckpt|last|latest)\.")


class Coverage:
    """Follows the scans of one attempt. Hosts other than the first need not save anything."""

    def __init__(
        self, folders: Sequence[Path], is_first_host: bool, say: Callable[[str], None], events: Events
    ) -> None:
        self._folders = folders
        self._say = say
        self._events = events
        self._is_first_host = is_first_host
        self._started_ns = time.time_ns()
        self._search_at = time.monotonic() + EMPTY_SECONDS
        self._may_warn_if_empty = is_first_host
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
        """Warn of saves behind a symlink. While the directories are empty, also look for saves elsewhere.

        In both cases the command probably saves where spore stores nothing, and a preemption would lose all its
        progress.
        """
        for link in scan.links:
            self._check_link(link)
        self._has_files = scan.has_files
        self.has_had_files |= scan.has_files
        # `_unprotected` has the saves behind symlinks. Their warning already explains why the directories are empty.
        if self._unprotected:
            self._may_warn_if_empty = False
        if time.monotonic() >= self._search_at:
            self._search_at = time.monotonic() + EMPTY_SECONDS
            self.check_empty(has_ended_by_itself=False)

    def check_empty(self, has_ended_by_itself: bool) -> None:
        """Warn once of empty directories if the command has ended or saved elsewhere. A slow start is no mistake."""
        if self.has_had_files or not self._may_warn_if_empty:
            return
        if has_ended_by_itself or self._has_saved_elsewhere():
            self._may_warn_if_empty = False
            self._say(f"warning: {self._subject} no files to protect; check that --dir is where the command saves")
            self._events.write("warning", kind="empty", path=str(self._folders[0]))
        elif time.time_ns() > self._started_ns + SLOW_START_NS and not self._has_noted_slow_start:
            self._has_noted_slow_start = True
            self._say(f"{self._subject} no files yet; spore stores only what the command writes there")

    def _has_saved_elsewhere(self) -> bool:
        """Whether the working directory has a new checkpoint. A downloaded model or a cache is none."""
        for path, entry in islice(walk(Path(), ignore_error), ELSEWHERE_NAMES_MAX):
            is_save = may_be_save(path) and _TRAINING_STATE.search(path) is not None
            is_download = any(name.startswith(".") or is_input(name) for name in path.split("/"))
            with suppress(OSError):
                if is_save and not is_download and entry.stat().st_mtime_ns >= self._started_ns:
                    return True
        return False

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
