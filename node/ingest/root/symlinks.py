"""Finds the symlinks that keep files of a kind from being ingested, and builds the command that replaces one."""

import os
from collections.abc import Callable

from node.ingest.root.checkpoints.matcher import CheckpointMatcher
from node.ingest.root.patterns import KindPatterns, reserved
from protocol import shell
from storage.portable.walk import ignore_error, walk


class KindFiles:
    """Matches the root's paths against the kinds. All methods run in threads."""

    def __init__(self, root: str, patterns: KindPatterns, matcher: CheckpointMatcher) -> None:
        self.root = root
        self._patterns = patterns
        self.matcher = matcher

    def includes(self, path: str) -> bool:
        """Whether a file is ingested, alone or with its directory, or is in one of spore's directories."""
        matcher = self.matcher
        return bool(self._patterns.kind_of(path) or matcher.around(path) or reserved(path, matcher.replica_folders))

    def are_behind(self, link: str, goes_on: Callable[[int], bool]) -> bool:
        """Whether a file matches a kind by its path through a symlink, and is not ingested at its real path.

        `goes_on` gets the number of entries that were read, and ends the search.
        """
        full = os.path.join(self.root, link)
        target = os.path.realpath(full)
        real = os.path.relpath(target, self.root)
        if not os.path.isdir(target):
            return real.startswith("../") and os.path.isfile(target) and self.includes(link)
        is_loop = full.startswith(os.path.join(target, ""))
        if is_loop or not (self._patterns.may_hold(link) or self.matcher.may_hold(link)):
            return False
        for number, (below, entry) in enumerate(walk(target, ignore_error)):
            if not goes_on(number):
                break
            path = f"{link}/{below}"
            matches = self.matcher.is_stated(os.path.dirname(path)) or (entry.is_file() and self.includes(path))
            if matches and not self.includes(f"{real}/{below}"):
                return True
        return False


def replacement_command(link: str, may_move: bool = True) -> str:
    """Return the shell line that replaces a symlink with its target. Raises OSError.

    A directory on the same file system trades places with the link, so that both paths keep working. Any other target
    may be shared with other machines or programs, and is copied.
    """
    target = os.path.realpath(link)
    folder, name = os.path.split(link)
    is_folder = os.path.isdir(target)
    steps: list[tuple[str, ...]]
    if may_move and is_folder and os.stat(target).st_dev == os.stat(folder).st_dev and _is_movable(target):
        steps = [("rm", link), ("mv", target, link), ("ln", "-s", link, target)]
    else:
        temp = f"{folder}/.{name}.copy"  # no kind matches it while it is incomplete
        steps = [("test", "-L", link)]  # a second run must not overwrite newer data
        steps += [("cp", "-Rp", f"{target}/." if is_folder else target, temp)]
        steps += [
            ("cp", "-p", target + end, link + end) for end in ("-wal", "-journal") if os.path.exists(target + end)
        ]
        steps += [("rm", link), ("mv", temp, link)]
    return " && ".join(shell.command(*step) for step in steps)


def _is_movable(folder: str) -> bool:
    return os.access(folder, os.W_OK) and os.access(os.path.dirname(folder), os.W_OK)
