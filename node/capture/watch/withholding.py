"""Decides which files of a watched directory are withheld from guests: those that git ignores."""

import os

from node.base.files.git_rules import Scope, enclosing_scope, scope_inside
from node.base.files.paths import name_of, parent_of, with_parents
from node.capture.watch.scan import Changes
from node.saves.checkpoints import NEVER_FINISHED
from storage.snapshots.entries import HOLE, decode
from storage.snapshots.listing import Listing, joined

EVERYTHING = Scope(shut=True)


class Withholding:
    """Applies git's rules to one listing. The watch sets `is_active`, because a run's directory arrives whole."""

    def __init__(self, root: str, listing: Listing) -> None:
        self._root = root
        self._listing = listing
        self.is_active = False
        self.mixed_packs: set[int] = set()  # they were filled under other rules, so their files must be stored again
        self._scopes: dict[str, Scope | None] = {}  # as read during this update; None where no rule applies
        self._reviewed: dict[str, Scope | None] = {}  # the rules that each directory's listed files agree with

    def covers(self, path: str) -> bool:
        """Whether a file is withheld. The copy of an unfinished file is treated like that file."""
        original = path.replace(NEVER_FINISHED, "")
        scope = self._scope(parent_of(original))
        return scope is not None and scope.leaves_untracked(f"{self._root}/{original}", False)

    def may_cover_later(self, path: str) -> bool:
        """Whether a file is not withheld, but a rule could apply to it after a rename."""
        if self.covers(path):
            return False
        scopes = (*self._scopes.values(), *self._reviewed.values())
        return any(scope.files or scope.shut for scope in scopes if scope is not None)

    def review(self, changes: Changes, is_full: bool) -> None:
        """Read the rules again after a scan, and find the listed files that they treat differently now."""
        self._scopes = {}
        self.mixed_packs &= self._listing.index.parts.keys()
        paths = (path for found in changes.folders.values() for path in found.changed + found.removed)
        has_new_rules = ".gitignore" in map(name_of, paths)
        has_new_outer_rules = self._scope("") != self._reviewed.get("")  # no scan sees `.git`, or a parent's rules
        if not (is_full or has_new_rules or has_new_outer_rules):
            return
        scopes = {folder: self._scope(folder) for folder in self._listing.folders}
        for folder, scope in scopes.items():
            is_trivial = scope in (None, Scope()) and not self._listing.index.withheld
            if not is_trivial and self._reviewed.get(folder, ()) != scope:
                self._review_files(folder)
        self._reviewed = scopes

    def _review_files(self, folder: str) -> None:
        index = self._listing.index
        for name, row in self._listing.folders[folder].items():
            entry = decode(joined(folder, name), row)
            is_withheld = self.covers(entry.path)
            for number, _, _ in entry.extents:
                if number == HOLE or is_withheld == (number in index.withheld):
                    continue
                if number in index.packs:
                    self.mixed_packs.add(number)
                else:  # the part has only this file
                    index.withheld ^= {number}
                    self._listing.changed = True

    def _scope(self, folder: str) -> Scope | None:
        if self.is_active and folder not in self._scopes:
            for each in ("", *with_parents(folder)):
                if each not in self._scopes:
                    self._scopes[each] = self._read_scope(each)
        return self._scopes.get(folder)

    def _read_scope(self, folder: str) -> Scope | None:
        """Read the rules of a directory whose parent's are known. Unreadable rules may name any file as a secret."""
        path = f"{self._root}/{folder}"
        try:
            if not folder:
                return _top_scope(self._root)
            outer = self._scopes[parent_of(folder)]
            if outer is None:
                return None
            return EVERYTHING if outer.leaves_untracked(path, True) else scope_inside(outer, path)
        except OSError:
            return EVERYTHING


def _top_scope(root: str) -> Scope | None:
    """Return the rules of the watched directory, or None if git ignores all of it: the user has named it anyway."""
    scope = enclosing_scope(root)
    ignores_any_name = scope.ignores(f"{root}/any-name", True)
    return None if ignores_any_name and not os.path.lexists(f"{root}/.git") else scope
