"""Decides which files are not mirrored: those that git (or instead a `.skyignore`) ignores, and `--exclude`.

`gitignore` parses the ignore files, because running git at every save would cost more than sending the file. Git is run
only to get its configuration and the files that it tracks despite a rule.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from node.base.files.git import run_git
from node.base.files.ignore_text import lines_of
from node.external.mirror.endpoint.folder import joined
from node.external.mirror.endpoint.gitignore import Patterns

EDITORS = (".*.sw[a-px]", ".#*")  # swap files of Vim and lock files of Emacs
FILE_BYTES_MAX = 1 << 20  # per ignore file: 20,000 lines, each of which is tried on every name
INHERITED = "an ignore rule from above the source excludes it; pass --exclude '!PATTERN' to copy it"
_CLUTTER = Patterns((".*", "__pycache__", "*.py[co]", "*.egg-info", "*~"))  # no warning if these are ignored
_NAMES_GIT = re.compile(r"(?:^!?|/)\.git(?:/| *$)")
_ALL_CONTENTS = re.compile(r"(?!!)(?=.*[^*/ ]).+/\*\*?/? *")  # such as `data/*`, but not `/*`


class IgnoreFile(NamedTuple):
    cut: int  # the length of its directory's path, with the slash
    lines: tuple[str, ...]
    patterns: Patterns


class Scope(NamedTuple):
    """The ignore rules in effect in one directory. Paths are absolute."""

    files: tuple[IgnoreFile, ...] = ()  # highest precedence first
    tracked: frozenset[str] = frozenset()  # files tracked despite a rule, and their ancestors
    any_case: bool = False
    shut: bool = False  # the directory is ignored, and was entered only for its tracked files
    in_git: bool = False
    for_git: tuple[IgnoreFile, ...] = ()  # only the lines that name `.git`; they reach into nested repositories
    for_sky: tuple[IgnoreFile, ...] = ()  # the `.skyignore` files below the top, which apply to tracked files too

    def ignores(self, path: str, is_folder: bool) -> bool:
        return self.shut or _ignoring(self.files, path, is_folder) is not None

    def adding(self, folder: str, file: str) -> Scope:
        cut, lines = len(folder.rstrip("/")) + 1, _lines(file)
        for_git = tuple(filter(_NAMES_GIT.search, lines))
        return self._replace(
            files=self.parsed(cut, lines) + self.files, for_git=self.parsed(cut, for_git) + self.for_git
        )

    def parsed(self, cut: int, lines: tuple[str, ...]) -> tuple[IgnoreFile, ...]:
        patterns = _compiled(lines, self.any_case)
        return (IgnoreFile(cut, lines, patterns),) if patterns else ()


def _ignoring(files: tuple[IgnoreFile, ...], path: str, is_folder: bool) -> IgnoreFile | None:
    """Return the file that ignores a path, if there is one."""
    for file in files:
        verdict = file.patterns.ignores(path[file.cut :], is_folder)
        if verdict is not None:
            return file if verdict else None
    return None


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
            stated = (*EDITORS, *_lines(f"{full}/.skyignore"), *self._excludes)
            self._stated = _compiled(stated, False)
            self._in_git = _compiled(("*.lock", *(line for line in stated if ".git" in line)), False)
            self._scopes = {"": Scope() if self._sky else _from_above(full)}
            return
        above, _, name = folder.rpartition("/")
        scope = self._scopes[above]
        if name == ".git" or scope.in_git:
            self._scopes[folder] = Scope(in_git=True, for_git=scope.for_git)
        else:
            # SkyPilot passes rsync the filter `dir-merge,- .skyignore` (sky/utils/command_runner.py).
            for_sky = scope.parsed(len(full) + 1, _lines(f"{full}/.skyignore")) + scope.for_sky
            inner = scope if self._sky else _inside(scope, full)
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
        if _ignoring(scope.for_sky, full, is_folder):
            return True
        if name == ".git" or scope.in_git:
            return _ignoring(scope.for_git, full, is_folder) is not None
        return scope.ignores(full, is_folder) and full not in scope.tracked

    def warning_of(self, path: str, status: os.stat_result) -> str:
        """Return a warning if a path is ignored only by a rule from above the source, which the user may not expect."""
        scope, is_folder = self._scopes.get(path.rpartition("/")[0], Scope()), stat.S_ISDIR(status.st_mode)
        file = _ignoring(scope.files, f"{self._root}/{path}", is_folder)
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
        if scope and (rest == "info/exclude" or (rest == "index" and _tracked(self._root + top) != scope.tracked)):
            return top[1:]
        return path


def is_rule(name: str) -> bool:
    return name in (".gitignore", ".skyignore", ".git")


def is_git_ignored(file: str) -> bool:
    """Whether git ignores an absolute path, or its rules are unreadable. They are read once per process."""
    try:
        scope = _git_scope(os.path.dirname(file))
    except OSError:
        return True
    return scope.ignores(file, False) and file not in scope.tracked


@lru_cache(maxsize=1024)
def _git_scope(folder: str) -> Scope:
    return Scope() if folder == "/" else _inside(_git_scope(os.path.dirname(folder)), folder)


def _from_above(folder: str) -> Scope:
    """Load the rules of a repository that encloses the source.

    The user has named the source. So all rules are dropped if they ignore the source itself, and so is a line such as
    `data/*` that ignores all of its contents.
    """
    chain = [folder, *map(str, Path(folder).parents)]
    top = next((at for at, each in enumerate(chain) if os.path.lexists(f"{each}/.git")), 0)
    scope = Scope()
    for each in chain[top::-1]:
        scope = _inside(scope, each)
    if scope.shut:
        return _inside(Scope(), folder)
    files: list[IgnoreFile] = []
    for file in scope.files:
        inside = folder[file.cut :]  # empty for the source's own files
        lines = (line for line in file.lines if not (inside and _ignores_all_in(inside, line, scope.any_case)))
        files += scope.parsed(file.cut, tuple(lines))
    return scope._replace(files=tuple(files))


def _ignores_all_in(folder: str, line: str, any_case: bool) -> bool:
    return bool(_ALL_CONTENTS.fullmatch(line) and _compiled((line,), any_case).ignores(f"{folder}/name", True))


def _inside(scope: Scope, folder: str) -> Scope:
    if os.path.lexists(f"{folder}/.git"):
        scope = _repository(folder, scope.for_git)
    elif scope.ignores(folder, True):
        return scope._replace(shut=True)
    file = f"{folder}/.gitignore"
    return scope if os.path.islink(file) else scope.adding(folder, file)  # gitignore(5), "Notes"


def _repository(top: str, for_git: tuple[IgnoreFile, ...]) -> Scope:
    text = _git(top, "config", "-z", "--get-regexp", r"^core\.(excludesfile|ignorecase)$").split("\0")
    settings = dict(line.partition("\n")[::2] for line in text)
    usual = f"{os.environ.get('XDG_CONFIG_HOME') or '~/.config'}/git/ignore"
    own = ".git" if os.path.isdir(f"{top}/.git") else _git(top, "rev-parse", "--git-common-dir").rstrip("\n") or ".git"
    scope = Scope((), _tracked(top), settings.get("core.ignorecase", "no").lower() in ("", "true", "yes", "on", "1"))
    scope = scope._replace(for_git=for_git)
    for file in (os.path.expanduser(settings.get("core.excludesfile", usual)), joined(own, "info/exclude")):
        scope = scope.adding(top, os.path.join(top, file))
    return scope


def _tracked(top: str) -> frozenset[str]:
    found = set()
    for listed in _git(top, "ls-files", "-z", "--cached", "--ignored", "--exclude-standard").split("\0"):
        path = listed
        while path and f"{top}/{path}" not in found:
            found.add(f"{top}/{path}")
            path = path.rpartition("/")[0]
    return frozenset(found)


def _git(top: str, *arguments: str) -> str:
    """Return git's output, or "" if git is missing or fails."""
    try:
        return run_git(top, *arguments)
    except OSError:
        return ""


def _lines(file: str) -> tuple[str, ...]:
    if not os.path.isfile(file):
        return ()
    if os.path.getsize(file) > FILE_BYTES_MAX:
        raise OSError(f"{file} has more than {FILE_BYTES_MAX:,} bytes")
    return tuple(lines_of(Path(file).read_bytes(), file))


_compiled = lru_cache(maxsize=1024)(Patterns)  # every full scan rereads all ignore files
