"""Maps a path below the root to its kind, using the globs of the hosts file.

`*`, `?`, `[a-z]` and `[!a-z]` match within one path component. `**` as a whole component matches zero or more
directories. As in a shell, a leading dot must be matched explicitly, so `.git` and the temp files of rsync and editors
are not ingested by accident. Dotfiles that checkpoints need are exempt. spore's directories never match.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, reduce
from itertools import pairwise

from protocol.errors import Code, SporeError
from protocol.names import INDEX_FILES, OWN_FOLDER, PEERS_FOLDER

SIDECAR_SUFFIXES = ("-wal", "-shm", "-journal")  # SQLite's auxiliary files, which are never artifacts
_UNHIDDEN = rf"(?!(?!(?:{'|'.join(map(re.escape, INDEX_FILES))})\Z)\.)"
_VISIBLE = rf"{_UNHIDDEN}[^/]+"
_PIECE = re.compile(r"\*+|\?|\[!?.[^\]]*\]|.", re.DOTALL)  # an unclosed bracket is a literal character

NO_GLOBS: Mapping[str, Sequence[str]] = {}


class InvalidPatternError(SporeError, ValueError):
    """A glob is invalid."""

    code = Code.INVALID_CONFIG


class KindPatterns:
    """Maps paths to kinds by the first matching glob. Default (`usual`) globs come last and ignore case and temp
    files.
    """

    def __init__(
        self,
        patterns: Mapping[str, Sequence[str]],
        usual: Mapping[str, Sequence[str]] = NO_GLOBS,
        replica_folders: tuple[str, ...] = (),
    ) -> None:
        self._replica_folders = replica_folders
        self._patterns, self._usual_patterns = patterns, usual  # compiling is slow, so it waits for the first use
        for globs in (*patterns.values(), *usual.values()):
            _files_expression(globs)  # raises InvalidPatternError
        stated, others = (
            _either(_folder_expression(_parts(glob)) for globs in some.values() for glob in globs)
            for some in (patterns, usual)
        )
        self._folders = re.compile(f"{stated}|(?i:{others})")

    @cached_property
    def _stated(self) -> list[tuple[str, re.Pattern[str]]]:
        return _compiled(self._patterns, re.NOFLAG)

    @cached_property
    def _usual(self) -> list[tuple[str, re.Pattern[str]]]:
        return _compiled(self._usual_patterns, re.IGNORECASE)

    def kind_of(self, path: str) -> str | None:
        """Return the kind of the file at this relative path, or None if it is not watched."""
        if reserved(path, self._replica_folders):
            return None
        return _first(self._stated, path) or (None if _is_temp_file(path) else _first(self._usual, path))

    def may_hold(self, folder: str) -> bool:
        """Return whether a file below this relative directory ("" is the root) could match."""
        if reserved(folder, self._replica_folders):
            return False
        return bool(self._folders.fullmatch("/" + folder if folder else ""))


def _compiled(patterns: Mapping[str, Sequence[str]], flags: re.RegexFlag) -> list[tuple[str, re.Pattern[str]]]:
    return [(kind, re.compile(_files_expression(globs), flags)) for kind, globs in patterns.items() if globs]


def _is_temp_file(path: str) -> bool:
    """Return whether a file is hidden and has an extension, like `.step-7.part` before its rename."""
    file = path.rpartition("/")[2]
    return file.startswith(".") and "." in file[1:]


def _first(files: Sequence[tuple[str, re.Pattern[str]]], path: str) -> str | None:
    return next((kind for kind, expression in files if expression.fullmatch(path)), None)


def reserved(path: str, replica_folders: tuple[str, ...] = ()) -> bool:
    """Return whether a path is in spore's own directory or among the replicas of other nodes' files."""
    return path.partition("/")[0] in (OWN_FOLDER, PEERS_FOLDER) or f"{path}/".startswith(replica_folders)


def sidecar_base(path: str) -> str | None:
    """Return the path of the database that a sidecar belongs to, or None for any other file."""
    if not path.endswith(SIDECAR_SUFFIXES):
        return None
    suffix = next(suffix for suffix in SIDECAR_SUFFIXES if path.endswith(suffix))
    return path.removesuffix(suffix) or None


def _parts(glob: str) -> list[str]:
    parts = glob.split("/")
    if not glob or any(part in ("", ".", "..") for part in parts):
        raise InvalidPatternError(f"the pattern {glob!r} must be a plain path below the root, as in games/**/*.db")
    if reserved(glob):
        raise InvalidPatternError(f"the pattern {glob!r} is in a folder that is reserved for spore; choose another one")
    return parts


def _either(expressions: Iterable[str]) -> str:
    return "|".join(f"(?:{expression})" for expression in dict.fromkeys(expressions)) or "(?!)"


def _files_expression(globs: Iterable[str]) -> str:
    """Translate globs to one regex. Those that differ only in the file's name share the rest, which compiles slowly."""
    endings: dict[str, list[str]] = {}
    for glob in globs:
        start, ending = _file_expression(_parts(glob))
        endings.setdefault(start, []).append(ending)
    return _either(f"{start}(?:{_either(each)})" for start, each in endings.items())


def _file_expression(parts: Sequence[str]) -> tuple[str, str]:
    """Translate a glob to a regex, split before the file's name.

    Each `**` includes its trailing slash, so that it can match zero directories.
    """
    pieces: list[str] = []
    for part, following in pairwise(parts):
        if part != "**":
            pieces.append(f"{_part_expression(part)}/")
        elif following != "**":  # collapse repeated `**`, which would backtrack exponentially
            pieces.append(f"(?:{_VISIBLE}/)*")
    name = f"(?:{_VISIBLE}/)*{_VISIBLE}" if parts[-1] == "**" else _part_expression(parts[-1])
    guard = _UNHIDDEN if name.startswith(_UNHIDDEN) else ""
    return "".join(pieces) + guard, name.removeprefix(guard)


def _folder_expression(parts: Sequence[str]) -> str:
    """Return a regex over "/" + path that matches every directory on the way to a matching file."""
    if "**" in parts:
        fixed, tail = parts[: parts.index("**")], f"(?:/{_VISIBLE})*"
    else:
        fixed, tail = parts[:-1], ""
    return reduce(lambda inner, part: f"(?:/{_part_expression(part)}{inner})?", reversed(fixed), tail)


def _part_expression(part: str) -> str:
    guard = "" if part.startswith(".") else _UNHIDDEN
    return guard + "".join(_piece_expression(part, piece) for piece in _PIECE.findall(part))


def _piece_expression(part: str, piece: str) -> str:
    if piece.startswith("*"):
        return "[^/]*"
    if piece == "?":
        return "[^/]"
    if len(piece) > 1:
        return _class_expression(part, piece[1:-1])
    return re.escape(piece)


def _class_expression(part: str, body: str) -> str:
    negated = body.startswith("!")
    members = re.sub(r"([\\\[\]^&~|])", r"\\\1", body[1:] if negated else body)
    expression = f"(?!/)[{'^' if negated else ''}{members}]"
    try:
        re.compile(expression)
    except re.error as error:
        raise InvalidPatternError(
            f"the pattern part {part!r} has a bad range in [{body}]; write it low-high"
        ) from error
    return expression
