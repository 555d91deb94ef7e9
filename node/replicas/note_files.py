"""Stores the notes of assembled replicas in the root, with a spare copy in the data directory. Everything blocks.

After the store was deleted, only the spare notes say which state each surviving replica has. They are not synced: a
note that does not match its file merely makes that file a user's.
"""

import json
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from node.base.host.atomic_files import FOLDER_MODE, replace_file
from storage import presence

SPARE_NOTES = "notes"  # in the data directory


@dataclass(frozen=True, slots=True)
class NoteFiles:
    """One directory of notes in `.spore`. `spares` is the parent of the directory with their copies."""

    folder: Path
    spares: Path | None = None

    def save(self, name: str, content: bytes, mode: int) -> None:
        self._save_spare(name, content)  # first, because the store may be gone already
        self.folder.mkdir(exist_ok=True)
        replace_file(self.folder / name, content, mode)

    def delete(self, name: str) -> None:
        (self.folder / name).unlink(missing_ok=True)
        if self.spares is not None and presence.exists(self.folder):  # a deleted store makes every replica look foreign
            with suppress(OSError):
                (self.spares / self.folder.name / name).unlink()

    def _save_spare(self, name: str, content: bytes) -> None:
        if self.spares is not None:
            with suppress(OSError):
                fd = os.open(self.spares / self.folder.name / name, os.O_WRONLY | os.O_CREAT, 0o600)
                with open(fd, "wb") as file:  # truncating first would make ext4 flush it: `auto_da_alloc` in ext4(5)
                    file.write(content)
                    file.truncate()

    def reconcile(self, *, is_new_store: bool) -> list[str]:
        """Give a new store the notes of the surviving replicas, and return their names. Then renew the spare notes."""
        assert self.spares is not None
        spares = self.spares / self.folder.name
        with suppress(OSError):  # an agent must start on a full disk
            self.spares.mkdir(FOLDER_MODE, exist_ok=True)
            spares.mkdir(FOLDER_MODE, exist_ok=True)
        survivors = []
        for spare in spares.glob("*"):
            with suppress(OSError, ValueError, KeyError):
                file = self.folder / spare.name
                note = _fields(spare) if is_new_store else {}
                if note and presence.may_exist(self.folder.parents[1] / str(note["path"])):
                    survivors.append(str(note["stream"]))
                    # A root peer may have restored an older note.
                    if not presence.exists(file) or int(_fields(file)["hlc"]) < int(note["hlc"]):
                        self.save(spare.name, spare.read_bytes(), 0o644)
                elif not presence.exists(file):
                    spare.unlink()
        for file in self.folder.glob("[!.]*"):
            with suppress(OSError):
                content = file.read_bytes()
                spare = spares / file.name
                if not presence.exists(spare) or spare.read_bytes() != content:
                    self._save_spare(file.name, content)
        return survivors


def _fields(note: Path) -> dict[str, str | int]:
    with note.open("rb") as lines:
        return dict(json.loads(lines.readline()))
