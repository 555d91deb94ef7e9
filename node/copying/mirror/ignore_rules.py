"""Decides which files are not mirrored: those that git (or instead a `.skyignore`) ignores, `.env` and `--exclude`."""

import os
import re
import stat
from collections.abc import Sequence

from node.base.files.exclusions import ENV_FILES
from node.base.files.git_rules import (
    IgnoreFile,
    Scope,
    compiled,
    enclosing_scope,
    ignoring_file,
    read_lines,
    scope_inside,
    tracked_despite_rules,
)
from node.base.files.gitignore import Patterns

EDITORS = (".*.sw[a-px]", ".#*")  # swap files of Vim and lock files of Emacs
INHERITED = "an ignore rule from above the source excludes it; pass --exclude '!PATTERN' to copy it"
_CLUTTER = Patterns((".*", "__pycache__", "*.py[co]", "*.egg-info", "*~"))  # no warning if these are ignored
_ENV_FILES = Patterns(ENV_FILES)
_ALL_CONTENTS = re.compile(r"(?!!)(?=.*[^*/ ]).+/\*\*?/? *")  # such as `data/*`, but not `/*`


class Rules:
    """The ignore rules of a source tree. Call `enter` on each directory before querying its entries."""

    def __init__(self, root: str, excludes: Sequence[str] = ()) -> None:
        self._root, self._excludes = root.rstrip("/"), tuple(excludes)
        self._scopes: dict[str, Scope] = {}

    def enter(self, folder: str) -> None:
        """Load a directory's rules. Raises OSError if an ignore file is unreadable, because it may list secrets."""
        full = f"{self._root}/{folder}".rstrip("/") or "/"
        if not folder:
            self._sky = os.path.isfile(f"{full}/.skyignore")
            stated = (*EDITORS, *read_lines(f"{full}/.skyignore"), *self._excludes)
            self._stated = compiled(stated, False)
            self._in_git = compiled(("*.lock", *(line for line in stated if ".git" in line)), False)
            self._scopes = {"": Scope() if self._sky else _from_above(full)}
            return
        above, _, name = folder.rpartition("/")
        scope = self._scopes[above]
        if name == ".git" or scope.in_git:
            self._scopes[folder] = Scope(in_git=True, for_git=scope.for_git)
        else:
            # SkyPilot passes rsync the filter `dir-merge,- .skyignore` (sky/utils/command_runner.py).
            for_sky = scope.parsed(len(full) + 1, read_lines(f"{full}/.skyignore")) + scope.for_sky
            inner = scope if self._sky else scope_inside(scope, full)
            self._scopes[folder] = inner._replace(for_sky=for_sky)

    def skips(self, path: str, status: os.stat_result) -> bool:
        return self.ignores(path, stat.S_ISDIR(status.st_mode))

    def ignores(self, path: str, is_folder: bool) -> bool:
        above, _, name = path.rpartition("/")
        scope = self._scopes.get(above)
        if scope is None:
            return True
        stated = (self._in_git if scope.in_git else self._stated).ignores(path, is_folder)
        if stated is not None:
            return stated
        full = f"{self._root}/{path}"
        if ignoring_file(scope.for_sky, full, is_folder) or _ENV_FILES.ignores(name, is_folder):
            return True
        if name == ".git" or scope.in_git:
            return ignoring_file(scope.for_git, full, is_folder) is not None
        return scope.leaves_untracked(full, is_folder)

    def warning_of(self, path: str, status: os.stat_result) -> str:
        """Return a warning if a path is ignored only by a rule from above the source, which the user may not expect."""
        scope, is_folder = self._scopes.get(path.rpartition("/")[0], Scope()), stat.S_ISDIR(status.st_mode)
        file = ignoring_file(scope.files, f"{self._root}/{path}", is_folder)
        if file is None or file.cut > len(self._root):
            return ""
        return "" if self._stated.ignores(path, is_folder) or _CLUTTER.ignores(path, is_folder) else INHERITED

    def concerns(self, path: str) -> str:
        """Return the path to rescan after `path` changed: the path itself, or the directory whose rules it affects."""
        above, _, name = path.rpartition("/")
        if is_rule(name):
            return above
        top, inside, rest = f"/{path}".rpartition("/.git/")
        scope = self._scopes.get(top[1:]) if inside and not self._sky else None
        if scope and (
            rest == "info/exclude" or (rest == "index" and tracked_despite_rules(self._root + top) != scope.tracked)
        ):
            return top[1:]
        return path


def is_rule(name: str) -> bool:
    return name in (".gitignore", ".skyignore", ".git")


def _from_above(folder: str) -> Scope:
    """Load the rules of a repository that encloses the source.

    The user has named the source. So all rules are dropped if they ignore the source itself, and so is a line such as
    `data/*` that ignores all of its contents.
    """
    scope = enclosing_scope(folder)
    if scope.shut:
        return scope_inside(Scope(), folder)
    files: list[IgnoreFile] = []
    for file in scope.files:
        inside = folder[file.cut :]  # empty for the source's own files
        lines = (line for line in file.lines if not (inside and _ignores_all_in(inside, line, scope.any_case)))
        files += scope.parsed(file.cut, tuple(lines))
    return scope._replace(files=tuple(files))


def _ignores_all_in(folder: str, line: str, any_case: bool) -> bool:
    return bool(_ALL_CONTENTS.fullmatch(line) and compiled((line,), any_case).ignores(f"{folder}/name", True))
