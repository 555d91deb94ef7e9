"""Empties the run's directories after each attempt, as the loss of a machine would. It only moves files."""

import os
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows.errors import usage_errors
from protocol.errors import Code
from storage import presence

SETTINGS = (".gitkeep", ".gitignore", ".sporeignore", "lost+found")  # a new machine has these too


class Folders:
    """The run's directories. Raises CommandError unless they are empty, because a trainer may delete what it finds."""

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = folders
        self._existing = [folder for folder in folders if presence.exists(folder)]
        self._staying = {folder / name for folder in folders for name in SETTINGS if os.path.lexists(folder / name)}
        self.kept: Path | None = None  # where the attempts' files are
        for folder in folders:
            with usage_errors(writing=folder):
                entries = self._movable_entries(folder)
            if entries:
                message = f"a rehearsal starts like a new machine, but {folder} has files, such as {entries[0].name}"
                advice = "move them away, or use another directory for --dir and the command"
                raise CommandError(f"{message}; {advice}", EXIT_USAGE, code=Code.CONFLICT)

    def _movable_entries(self, folder: Path) -> list[Path]:
        """List a directory, except for the settings that were there before the rehearsal. A missing one is empty."""
        if not presence.exists(folder):
            return []
        return sorted(set(folder.iterdir()) - self._staying)

    def clear(self, label: str) -> None:
        """Move everything that an attempt wrote into `kept`, below `label`, so that the next one starts without it.

        A directory that did not exist before the rehearsal is removed. Raises CommandError.
        """
        for number, folder in enumerate(self._folders, 1):
            with usage_errors(writing=folder):
                for entry in self._movable_entries(folder):
                    target = self._kept_directory() / (label if number == 1 else f"{label}-dir-{number}")
                    target.mkdir(exist_ok=True)
                    shutil.move(entry, target / entry.name)
            if folder not in self._existing:
                with suppress(OSError):
                    folder.rmdir()

    def _kept_directory(self) -> Path:
        """Return `kept`. It is created beside the first directory or, if that is not allowed, in the temporary one."""
        first = self._folders[0]
        if self.kept is None:
            beside = first.parent if os.access(first.parent, os.W_OK) else None
            self.kept = Path(tempfile.mkdtemp(prefix=f"{first.name[:100]}.rehearsal-", dir=beside))
        return self.kept
