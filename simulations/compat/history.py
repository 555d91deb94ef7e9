"""Loads the core of an earlier commit from the git history, under another package name.

Its `from protocol.x import …` statements are rewritten to that name on loading.
"""

from __future__ import annotations

import io
import re
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from protocol.errors import Code, SporeError

CORE = "protocol"
IMPORTS = re.compile(rf"^(\s*(?:from|import) ){CORE}\b", re.MULTILINE)


class NoHistoryError(SporeError, ValueError):
    """The git repository or the commit is not available."""

    code = Code.NOT_FOUND


def sources(commit: str, *paths: str) -> dict[str, bytes]:
    """Return the files below these paths at a commit. Raises `NoHistoryError`."""
    try:
        root = _git(Path(__file__).parent, "rev-parse", "--show-toplevel").decode().strip()
        packed = _git(Path(root), "archive", "--format=tar", commit, "--", *paths)
    except (OSError, subprocess.CalledProcessError) as error:
        why = f"this needs a checkout of the repository with its whole history, to load version {commit[:7]}"
        raise NoHistoryError(why) from error
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        files = ((member.name, archive.extractfile(member)) for member in archive)
        return {name: file.read() for name, file in files if file is not None}


def _git(folder: Path, *arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=folder, capture_output=True, check=True).stdout


def load_core(commit: str, name: str) -> None:
    """Make the core of a commit importable as the package `name`. Raises `NoHistoryError`."""
    if not any(isinstance(finder, Finder) and finder.name == name for finder in sys.meta_path):
        sys.meta_path.append(Finder(name, sources(commit, CORE)))


class Finder:
    """An import finder and loader for one package whose sources are in memory."""

    def __init__(self, name: str, files: dict[str, bytes]) -> None:
        self.name = name
        self._files = files

    def find_spec(self, module: str, path: Sequence[str] | None, target: ModuleType | None = None) -> Any:
        if module.partition(".")[0] != self.name:
            return None
        below = "/".join([CORE, *module.split(".")[1:]])
        for file, is_package in ((f"{below}/__init__.py", True), (f"{below}.py", False)):
            if file in self._files:
                return ModuleSpec(module, self, origin=file, is_package=is_package)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module object."""

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        file = str(module.__spec__.origin)
        text = IMPORTS.sub(rf"\g<1>{self.name}", self._files[file].decode())
        exec(compile(text, f"{self.name}:{file}", "exec"), module.__dict__)  # noqa: S102
