"""Remembers which files of a directory an input has brought, so that a later attempt need not read them again."""

import json
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from node.base.host.atomic_files import replace_file

STATE = "inputs"  # in the data directory: a lock and a list of files for each input's path

Signature = list[int]


class InputFiles:
    """The list of files in `state`. A missing or damaged list is empty. Methods raise OSError."""

    def __init__(self, state: Path, folder: str = "") -> None:
        self._state = state
        self._folder = folder
        self.version = ""  # empty during an update
        self.digest = ""  # of an artifact, in hex
        self._signatures: dict[str, Signature] = {}
        with suppress(FileNotFoundError, ValueError, TypeError, KeyError):
            stored = json.loads(state.read_bytes())
            self.version = str(stored["version"])
            self._signatures = dict(stored["files"])
            self._folder = folder or stored["folder"]
            self.digest = stored["digest"]

    @property
    def paths(self) -> list[str]:
        return list(self._signatures)

    def are_intact(self, version: str) -> bool:
        """Whether the directory has this version, and none of its files has changed since."""
        if version != self.version or not self._signatures:
            return False
        return len(self.unchanged()) == len(self._signatures)

    def unchanged(self) -> list[str]:
        """Return the absolute paths of the files that are as the input has brought them."""
        signatures = self._signatures.items()
        return [os.path.join(self._folder, path) for path, old in signatures if old and self._signature(path) == old]

    def begin(self, paths: Collection[str]) -> None:
        """Note the files that an update may create, in case it is interrupted."""
        self._store("", dict.fromkeys((*self._signatures, *paths), Signature()))

    def left_over(self, paths: Collection[str]) -> list[str]:
        """Return the files that earlier versions brought, and that a version with these paths lacks.

        A path behind a symlink is left out, because the user has redirected it to other data.
        """
        found = []
        for path in sorted(self._signatures.keys() - set(paths)):
            local = os.path.join(self._folder, path)
            parent = os.path.dirname(local)
            is_behind_symlink = os.path.realpath(parent) != parent
            if not is_behind_symlink and (os.path.islink(local) or os.path.isfile(local)):
                found.append(path)
        return found

    def finish(self, version: str, paths: Collection[str]) -> None:
        """Record that the directory now has this version, with each file's signature to detect later changes."""
        self._store(version, {path: self._signature(path) for path in paths})

    def _signature(self, path: str) -> Signature:
        """Return the stat fields that change when a file is modified or replaced, or [] if it is missing."""
        try:
            status = os.lstat(os.path.join(self._folder, path))
        except FileNotFoundError, NotADirectoryError:
            return []
        return [status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns]

    def _store(self, version: str, signatures: dict[str, Signature]) -> None:
        """Replace the list, in memory and atomically on disk."""
        self.version = version
        self._signatures = signatures
        content = {"version": version, "files": signatures, "folder": self._folder, "digest": self.digest}
        replace_file(self._state, json.dumps(content).encode())
