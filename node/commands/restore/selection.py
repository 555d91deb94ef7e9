"""Selects the paths of `spore restore --only`."""

import posixpath
import re
from collections.abc import Collection, Iterable
from fnmatch import translate
from typing import NamedTuple

from node.base.ipc.errors import EXIT_USAGE, CommandError
from protocol.errors import Code
from storage.snapshots.listing import Listing, Subset

SUBSET_PATHS_MAX = 200  # with more, searching a page for them is slower than parsing it


class UnmatchedError(CommandError):
    """A pattern matches nothing in a snapshot."""


class Pattern(NamedTuple):
    """One argument of `--only`."""

    path: str  # normalized
    prefix: str  # the part before the first wildcard, or all of it
    expression: re.Pattern[str]  # matches the path literally, or as a glob


class Selection:
    """Paths and globs, relative to the snapshot's directory. As in `spore ls`, `*` also matches `/`.

    A directory is selected with everything in it. Raises CommandError for a path that leaves the directory.

    A pattern that matches nothing is an error, which `narrow` raises. The shares of a multi-host save are not in the
    snapshot's listing, so `has` and `may_match_in` note the patterns that have matched there.
    """

    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns: dict[str, Pattern] = {}  # by the user's text
        for given in patterns:
            path = posixpath.normpath(given)
            if path.partition("/")[0] in ("", ".", ".."):
                raise CommandError(f"--only {given!r} must be a path inside the restored directory", EXIT_USAGE)
            prefix = re.split(r"[*?[]", path)[0]
            expression = re.compile(rf"{re.escape(path)}\Z|{translate(path)}")
            self._patterns[given] = Pattern(path, prefix, expression)
        self._used: set[str] = set()  # the patterns that have matched outside the listing

    def has(self, path: str) -> bool:
        """Whether a path or one of its parents matches. The patterns that do count as used."""
        matching = set[str]()
        while path:
            matching |= self._matching(path)
            path = path.rpartition("/")[0]
        self._used |= matching
        return bool(matching)

    def may_match_in(self, folder: str) -> bool:
        """Whether a pattern may match in a directory whose files are unknown. The patterns that may count as used."""
        matching = set[str]()
        for given, pattern in self._patterns.items():
            is_inside = pattern.prefix.startswith(f"{folder}/")
            is_glob = pattern.prefix != pattern.path
            if is_inside or (is_glob and folder.startswith(pattern.prefix)):
                matching.add(given)
        self._used |= matching
        return self.has(folder) or bool(matching)

    def _matching(self, path: str) -> set[str]:
        return {given for given, pattern in self._patterns.items() if pattern.expression.match(path)}

    def subset(self, other_paths: Collection[str]) -> Subset | None:
        """Return the rows of a listing that may match, with some other paths, or None to read all rows."""
        if not self._patterns:  # a subclass selects by a rule of its own
            return None
        prefixes = [pattern.prefix for pattern in self._patterns.values()]
        return Subset(other_paths, prefixes) if len(other_paths) + len(prefixes) <= SUBSET_PATHS_MAX else None

    def names_only_files_of(self, listing: Listing) -> bool:
        """Whether each pattern is the path of a file in a listing, and not a directory or a glob."""
        return all(listing.get(each.path) and each.path not in listing.folders for each in self._patterns.values())

    def narrow(self, listing: Listing, name: str, must_match: bool = True) -> set[str]:
        """Remove the other entries from a listing, except parents. Return the selected directories.

        Raises UnmatchedError if a pattern has matched nothing, so that a typo does not pass for a restore.
        """
        paths = [entry.path for entry in listing.below()]
        selected = set[str]()
        used = set(self._used)  # a match in this snapshot must not count for an older one
        for path in paths:  # each directory precedes its contents
            matching = self._matching(path)
            used |= matching
            if matching or path.rpartition("/")[0] in selected:
                selected.add(path)

        unused = [given for given in self._patterns if given not in used]
        is_whole = not listing.lost_pages  # an unreadable page may have the missing match
        if unused and must_match and is_whole:
            message = f"this snapshot of {name} has no {unused[0]}; --list shows the others, and --snapshot selects one"
            raise UnmatchedError(message, code=Code.NOT_FOUND)

        for path in reversed(paths):  # contents first, so that only the directories with selected entries stay
            if path not in selected and not listing.folders.get(path):
                listing.remove(path)
        return selected & listing.folders.keys()
