"""Reads the rules by which git ignores files: `.gitignore`, `.git/info/exclude` and `core.excludesFile`.

`gitignore` parses those files, because running git at every save would cost more than sending the file. Git is run only
to get its configuration and the files that it tracks despite a rule.
"""

import os
import re
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from node.base.files.git import run_git
from node.base.files.gitignore import Patterns
from node.base.files.ignore_text import lines_of
from storage import presence

FILE_BYTES_MAX = 1 << 20  # per ignore file: 20,000 lines, each of which is tried on every name
_NAMES_GIT = re.compile(r"(?:^!?|/)\.git(?:/| *$)")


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
        return self.shut or ignoring_file(self.files, path, is_folder) is not None

    def leaves_untracked(self, path: str, is_folder: bool) -> bool:
        """Whether a rule ignores an entry of the directory, and git tracks neither it nor anything in it."""
        return self.ignores(path, is_folder) and path not in self.tracked

    def adding(self, folder: str, file: str) -> Scope:
        cut, lines = len(folder.rstrip("/")) + 1, read_lines(file)
        for_git = tuple(filter(_NAMES_GIT.search, lines))
        return self._replace(
            files=self.parsed(cut, lines) + self.files, for_git=self.parsed(cut, for_git) + self.for_git
        )

    def parsed(self, cut: int, lines: tuple[str, ...]) -> tuple[IgnoreFile, ...]:
        patterns = compiled(lines, self.any_case)
        return (IgnoreFile(cut, lines, patterns),) if patterns else ()


def ignoring_file(files: tuple[IgnoreFile, ...], path: str, is_folder: bool) -> IgnoreFile | None:
    """Return the file that ignores a path, if there is one."""
    for file in files:
        verdict = file.patterns.ignores(path[file.cut :], is_folder)
        if verdict is not None:
            return file if verdict else None
    return None


def enclosing_scope(folder: str) -> Scope:
    """Load the rules in effect in a directory, from the top of its checkout down. Raises OSError."""
    chain = [folder, *map(str, Path(folder).parents)]
    top = next((at for at, each in enumerate(chain) if os.path.lexists(f"{each}/.git")), 0)
    scope = Scope()
    for each in chain[top::-1]:
        scope = scope_inside(scope, each)
    return scope


def scope_inside(scope: Scope, folder: str) -> Scope:
    """Add a directory's rules to those of its parent. A checkout begins with its own. Raises OSError."""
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
    any_case = settings.get("core.ignorecase", "no").lower() in ("", "true", "yes", "on", "1")
    scope = Scope((), tracked_despite_rules(top), any_case, for_git=for_git)
    for file in (os.path.expanduser(settings.get("core.excludesfile", usual)), f"{own}/info/exclude"):
        scope = scope.adding(top, os.path.join(top, file))
    return scope


def tracked_despite_rules(top: str) -> frozenset[str]:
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


def read_lines(file: str) -> tuple[str, ...]:
    if not (presence.is_visible(file) and os.path.isfile(file)):
        return ()
    if os.path.getsize(file) > FILE_BYTES_MAX:
        raise OSError(f"{file} has more than {FILE_BYTES_MAX:,} bytes")
    return tuple(lines_of(Path(file).read_bytes(), file))


compiled = lru_cache(maxsize=1024)(Patterns)  # every full scan rereads all ignore files
