"""Maps a path below the root to its kind, using the globs of the hosts file.

`*`, `?`, `[a-z]` and `[!a-z]` match within one path component. `**` as a whole component matches zero or more
directories. As in a shell, a leading dot must be matched explicitly, so `.git` and the temp files of rsync and editors
are not ingested by accident. Dotfiles that checkpoints need are exempt. spore's directories never match.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cached_property, lru_cache
from itertools import accumulate, chain, filterfalse

import wcmatch.glob

from node.base.files.exclusions import is_left_out
from node.saves.frameworks import is_temp_file
from protocol.errors import Code, SporeError
from protocol.fleet import OTHER_FILES, Fleet
from protocol.names import INDEX_FILES, OWN_FOLDER, PEERS_FOLDER
from protocol.verdict import ignores_file
from storage.portable.sqlite_files import SIDECARS

_BRACKET = re.compile(r"\[(!?[^/][^\]/]*)\]")  # an unclosed bracket is a literal character
_RANGE = re.compile(r"(.)-(.)")

NO_GLOBS: Mapping[str, Sequence[str]] = {}


class InvalidPatternError(SporeError, ValueError):
    """A glob is invalid."""

    code = Code.INVALID_CONFIG


class KindPatterns:
    """Maps paths to kinds by the first matching glob. `usual` globs come last, and ignore case and temp files."""

    def __init__(
        self,
        patterns: Mapping[str, Sequence[str]],
        usual: Mapping[str, Sequence[str]] = NO_GLOBS,
        replica_folders: tuple[str, ...] = (),
        with_others: bool = True,
        ignore_files: Sequence[str] = (),
    ) -> None:
        """The globs of `OTHER_FILES` match none of `ignore_files`, and nothing at all without `with_others`."""
        self._ignore_files = ignore_files
        self._replica_folders = replica_folders
        self._with_others = with_others
        self._patterns, self._usual_patterns = patterns, usual  # compiling is slow, so it waits for the first use
        for glob in chain(*patterns.values(), *usual.values()):
            _parts(glob)  # raises InvalidPatternError

    @classmethod
    def of_files(cls, fleet: Fleet, ignore_files: Sequence[str] = ()) -> KindPatterns:
        """Return the patterns by which a hosts file's kinds take single files."""
        stated = {kind.name: kind.paths for kind in fleet.kinds}
        usual = {kind.name: kind.usual for kind in fleet.kinds}
        return cls(stated, usual, fleet.replica_folders, ignore_files=ignore_files)

    @cached_property
    def _folders(self) -> tuple[re.Pattern[str], re.Pattern[str]]:
        return _above(self._patterns, wcmatch.glob.CASE), _above(self._usual_patterns, wcmatch.glob.IGNORECASE)

    @cached_property
    def _stated(self) -> list[tuple[str, re.Pattern[str]]]:
        return _compiled(self._patterns, wcmatch.glob.CASE)

    @cached_property
    def _usual(self) -> list[tuple[str, re.Pattern[str]]]:
        named = {kind: [*filterfalse(OTHER_FILES.get, globs)] for kind, globs in self._usual_patterns.items()}
        return _compiled(named, wcmatch.glob.IGNORECASE)

    @cached_property
    def _others(self) -> list[tuple[str, re.Pattern[str]]]:
        globs = filter(OTHER_FILES.get, chain(*self._usual_patterns.values()))
        return _compiled({OTHER_FILES[glob]: [glob] for glob in globs}, wcmatch.glob.IGNORECASE)

    def kind_of(self, path: str) -> str | None:
        """Return the kind of the file at this relative path, or None if it is not watched."""
        if reserved(path, self._replica_folders):
            return None
        stated = _first(self._stated, path)
        if stated or _is_temp_file(path):
            return stated
        if (usual := _first(self._usual, path)) or not self._with_others:
            return usual
        other = _first(self._others, path)
        return other if other and _is_output(path) and not ignores_file(path, self._ignore_files) else None

    def may_hold(self, folder: str) -> bool:
        """Return whether a file below this relative directory ("" is the root) could match."""
        if reserved(folder, self._replica_folders):
            return False
        if not folder:
            return any(chain(self._patterns.values(), self._usual_patterns.values()))
        stated, usual = self._folders
        return bool(stated.fullmatch(folder) or usual.fullmatch(folder))


def _compiled(patterns: Mapping[str, Sequence[str]], flags: int) -> list[tuple[str, re.Pattern[str]]]:
    return [(kind, _expression(chain(globs, *map(_index_globs, globs)), flags)) for kind, globs in patterns.items()]


def _above(patterns: Mapping[str, Sequence[str]], flags: int) -> re.Pattern[str]:
    return _expression(chain(*map(_folder_globs, chain(*patterns.values()))), flags)


def _is_temp_file(path: str) -> bool:
    """Return whether a file is hidden and has an extension, like `.step-7.part` before its rename."""
    file = path.rpartition("/")[2]
    return file.startswith(".") and "." in file[1:]


def _is_output(path: str) -> bool:
    """Whether a file that no kind names needs a copy: it is no source code, temp file, sidecar or secret."""
    if path.endswith(SIDECARS) or is_left_out(path, is_folder=False):
        return False
    folder, _, name = path.rpartition("/")
    return not is_temp_file(name) and _holds_outputs(folder)


@lru_cache(maxsize=1024)  # each scan asks for every file
def _holds_outputs(folder: str) -> bool:
    parent, _, name = folder.rpartition("/")
    return not folder or (not (is_temp_file(name) or is_left_out(folder, is_folder=True)) and _holds_outputs(parent))


def _first(files: Sequence[tuple[str, re.Pattern[str]]], path: str) -> str | None:
    return next((kind for kind, expression in files if expression.fullmatch(path)), None)


def reserved(path: str, replica_folders: tuple[str, ...] = ()) -> bool:
    """Return whether a path is in spore's own directory or among the replicas of other nodes' files."""
    return path.partition("/")[0] in (OWN_FOLDER, PEERS_FOLDER) or f"{path}/".startswith(replica_folders)


def _parts(glob: str) -> list[str]:
    parts = glob.split("/")
    if not glob or any(part in ("", ".", "..") for part in parts):
        raise InvalidPatternError(f"the pattern {glob!r} must be a plain path below the root, as in games/**/*.db")
    if reserved(glob):
        raise InvalidPatternError(f"the pattern {glob!r} is in a folder that is reserved for spore; choose another one")
    for body in _BRACKET.findall(glob):
        if any(low > high for low, high in _RANGE.findall(body.removeprefix("!"))):
            raise InvalidPatternError(f"the pattern {glob!r} has a bad range in [{body}]; write it low-high")
    return parts


def _folder_globs(glob: str) -> list[str]:
    """Return globs for every directory on the way to a matching file."""
    parts = _parts(glob)
    folders = parts[: parts.index("**") + 1] if "**" in parts else parts[:-1]
    return list(accumulate(folders, "{}/{}".format))


def _index_globs(glob: str) -> list[str]:
    """Return globs that spell out the index files which a glob would match but for their leading dot."""
    ends_with_globstar = glob.rpartition("/")[2] == "**"
    folder, slash, name = (f"{glob}/*" if ends_with_globstar else glob).rpartition("/")
    return [folder + slash + index for index in INDEX_FILES if fnmatchcase(index, name)]


def _expression(globs: Iterable[str], flags: int) -> re.Pattern[str]:
    """Compile globs to one regex, which matches in half the time of wcmatch's own matcher."""
    literal = [glob.replace("\\", "\\\\") for glob in globs]  # wcmatch would read a backslash as an escape
    escaped = [_BRACKET.sub(_escaped_bracket, glob) for glob in literal]
    expressions, _excluded = wcmatch.glob.translate(escaped, flags=flags | wcmatch.glob.GLOBSTAR, limit=0)
    return re.compile("|".join(expressions) or "(?!)")


def _escaped_bracket(bracket: re.Match[str]) -> str:
    """Keep `^` and `[` in a bracket ordinary characters. wcmatch would read a negation and a POSIX class."""
    return "[" + re.sub(r"[\^\[]", r"\\\g<0>", bracket[1]) + "]"
