"""Walks the places outside the root, and finds the files that no snapshot has.

A place is a directory that spore was pointed at: by a watch, a run, a restore or a mirror. Places may overlap, so a
file is safe if any of them stores it. A symlink is safe if it leads into a place, whose check then covers its target.
"""

import glob
import os
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from node.agent.safety.advice import watch_command
from node.agent.safety.earlier_runs import earlier_mirrors
from node.agent.safety.nodes import outermost
from node.agent.safety.shares import not_in_shares
from node.agent.verifier.directory import Comparison
from node.base.files.exclusions import Scope, has_rule, included_entries
from node.capture.watch.input_files import STATE, InputFiles
from node.capture.watch.registry import Registration
from node.capture.watch.sources import StoredDirectory
from node.capture.watch.stored_listing import read_listing
from node.context.context import DISK_ERRORS
from node.copying.bucket_jobs.job_watcher import existing_mounts
from node.copying.mirror.endpoint.access import is_within
from node.copying.mirror.endpoint.state import beside, roots_of
from node.copying.mirror.endpoint.user_lists import DESTINATIONS, listed
from node.copying.mirror.outputs import outputs
from node.copying.mirror.permissions import workspace_of
from node.ingest.root.unprotected import Group
from node.saves.conclusions import Unconcluded
from protocol.errors import Code, Reason, SporeError
from protocol.streams.order import snapshots_of
from protocol.streams.summary import Summary, snapshot_id, stream_of, taken_at
from protocol.values import Digest, Record
from protocol.verdict import ignores_directory, ignores_file
from storage import presence

if TYPE_CHECKING:
    from node.agent.agent import Agent

UNSTORED = Reason(Code.NO_MATCHING_KIND, "is in no snapshot that this node knows, and its directory is not watched")
UNCOMPARED = Reason(
    Code.NO_MATCHING_KIND, "cannot be compared with its snapshot, which is unreadable now; start the nodes that hold it"
)
UNSENT = Reason(Code.NO_MATCHING_KIND, "no mirror sent it, and no snapshot has it")
UNCONCLUDED = Reason(
    Code.UNCONFIRMED, "its run has not stored the saves outside it yet; repeat the line of `spore run`, which does that"
)
EXACT_PATTERNS_MAX = 20  # further groups are dismissed with their whole place, so that the command stays short
TARGET_FILES_MAX = 1_000  # are measured behind a symlink, which may lead to a large data set


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """A snapshot that may have the files of a directory which is not watched now."""

    registration: Registration
    records: Sequence[Record]
    restored_ns: int  # when it was restored into the directory, or 0
    is_foreign: bool = False  # it may be of another directory, whose later database need not have the rows of this one


class Places:
    """One walk of this node's places. Create it on the event loop, and call `walk` in a thread.

    Other nodes of this machine have verified the directories `elsewhere`. `until` is a monotonic time. `found` has
    the places of earlier nodes, each with its watch or "".
    """

    def __init__(
        self, agent: Agent, ignore: Sequence[str], elsewhere: Collection[str], until: float, found: Mapping[str, str]
    ) -> None:
        self._agent = agent
        self._ignore = ignore
        self._until = until
        self._watched = agent.watches.directories()
        self._verified = {*self._watched, *elsewhere}
        registry = agent.watches.registry
        self._forgotten = {path for path, streams in registry.places.items() if streams is None}
        registered = registry.places.keys() - self._forgotten - self._verified
        unknown = found.keys() - registry.places.keys() - self._verified
        self._unwatched = sorted([*registered, *unknown], reverse=True)
        self._snapshots: defaultdict[str, list[_Snapshot]] = defaultdict(list)
        self._names: dict[str, str] = {}  # by directory: the stream that a watch of it would continue
        for registration in registry.registrations_of(registered):
            self._note_snapshot(registration)
        for path in filter(found.get, unknown):
            self._note_snapshot(Registration(found[path], path))
        self._own = {os.path.realpath(each) for each in (agent.directory, agent.store.root)}
        self._accounted: set[str] = set()  # the files that are stored, or reported
        self._uncompared: set[str] = set()  # the places with a snapshot whose listing cannot be read
        self._links: dict[str, str] = {}  # the place of each symlink
        self.current = ""  # the place that is being read
        self.compared: list[str] = []  # the directories that have files and are not watched
        self.mirrors: list[str] = []
        self.stored: list[StoredDirectory] = []  # the snapshots whose copies must be confirmed
        self.inputs: list[Digest] = []  # likewise the artifacts
        self.groups: list[Group] = []
        self.checkouts: dict[str, list[str]] = {top: [] for top in (*self._watched, *self._unwatched)}  # by place

    def _note_snapshot(self, registration: Registration) -> None:
        """Choose the snapshot that a directory wrote last, else the one restored into it, else the current one."""
        view = self._agent.core.streams
        name = registration.name
        kept = snapshots_of(view, name)
        own = [index for index in kept if Summary.of(index).watch == registration.id]
        own += [index for index in kept if snapshot_id(index) == registration.parent]
        for index in (own or kept)[:1]:
            restored_ns = registration.restored_ns if own else 0
            snapshot = _Snapshot(registration, view.whole(index) or [index], restored_ns, is_foreign=not own)
            self._snapshots[registration.path].append(snapshot)
            is_writer = Summary.of(index).watch == registration.id or registration.is_attempt
            is_live = name in self._agent.watches.active or self._agent.runs.live_node(name)
            if is_writer and own[:1] == kept[:1] and not (is_live or registration.job):
                self._names.setdefault(registration.path, name)
        stream = stream_of(name)
        for save in view.saves_below(f"{stream}/") if registration.job is None else ():  # restored with the snapshot
            of_save = replace(registration, path=registration.path + save.name.removeprefix(stream))
            for host in save.shares if save.is_whole else ():
                self._snapshots[registration.path].append(_Snapshot(of_save, save.records_of(host), 0))

    def walk(self, with_destinations: bool) -> None:
        """Fill `groups` and `stored`. `with_destinations` adds the user's SSH mirrors. Raises OSError."""
        for top in self._verified:
            self._accounted.update(self._files(top))
        unwatched = {top: list(self._files(top, self._forgotten)) for top in self._unwatched}  # inner ones first
        for top, files in unwatched.items():
            for snapshot in self._snapshots[top]:
                self._compare(files, snapshot)
        self._account_for_inputs()
        for top, files in unwatched.items():
            self._report(top, top, files, UNCOMPARED if top in self._uncompared else UNSTORED)
        for top in (*self._watched, *unwatched):
            if Unconcluded.read(Path(top), self._agent.directory).blocks_verdict:
                self.groups.append(Group(top, "refused", UNCONCLUDED, f"{top}/", files=1))
        self.compared = [top for top, files in unwatched.items() if files]
        self._confirm_mounts()
        mirrors = self._mirrors(with_destinations)
        for top, shown in mirrors.items():
            if not ignores_directory(shown, self._ignore):
                self._report_unsent(top, shown)
        self.mirrors += filter(os.path.exists, mirrors)
        places = {*self._verified, *unwatched, *mirrors, *self._forgotten, os.path.realpath(self._agent.store.root)}
        for link, top in list(self._links.items()):
            self._follow(link, top, places)

    def _files(self, top: str, but: Collection[str] = ()) -> Iterator[str]:
        """Yield the files, symlinks and unreadable directories that the ignore rules include, and note the symlinks."""
        self.current = top
        folders: list[tuple[str, Scope]] = [("", ())]
        while folders:
            if time.monotonic() > self._until:
                raise TimeoutError
            folder, outer = folders.pop()
            full = os.path.normpath(os.path.join(top, folder))
            if full in self._own or full in but:
                continue
            scope = outer
            try:
                for path, entry, scope in included_entries(top, folder, outer, lambda path, entry: True):
                    file = os.path.join(top, path)
                    if entry.is_symlink():
                        self._links[file] = top
                        yield file
                    elif entry.is_dir():
                        folders.append((path, scope))
                    elif entry.is_file():
                        yield file
            except FileNotFoundError, NotADirectoryError:
                if os.path.isfile(full):
                    yield full
            except OSError:
                yield full
            has_git = top in self.checkouts and presence.is_visible(Path(full, ".git"))
            if has_git and not has_rule(scope, os.path.join(folder, ".git"), is_folder=True):
                self.checkouts[top].append(full)

    def _account_for_inputs(self) -> None:
        """Account for the unchanged files of each artifact that a run got as an input, if the cluster still has it."""
        for state in self._agent.directory.glob(f"{STATE}/*"):
            with suppress(OSError, ValueError):  # the files are then reported
                files = InputFiles(state)
                digest = bytes.fromhex(files.digest)
                if digest and self._agent.manifest.thread_catalog.sharers(digest) and (paths := files.unchanged()):
                    self._accounted.update(paths)
                    self.inputs.append(digest)

    def _compare(self, files: list[str], snapshot: _Snapshot) -> None:
        """Account for the files that a snapshot has. One whose listing cannot be read has none."""
        self.current = top = snapshot.registration.path
        prefix = os.path.join(top, "")
        files = [path for path in files if path.startswith(prefix)]
        if self._accounted.issuperset(files):
            return
        try:
            listing = read_listing(self._agent, snapshot.records)
        except (SporeError, *DISK_ERRORS):
            self._uncompared.add(top)
            return
        taken_ns = int(taken_at(snapshot.records[-1]) * 1e9)
        skipped = (*self._own, *self._forgotten, *self._accounted.intersection(files))
        others = {path.removeprefix(prefix) for path in skipped}
        hashed = self._agent.watches.hashed[top]
        terms = (top, listing, taken_ns, snapshot.restored_ns, others, hashed, self._until)
        differing = Comparison(*terms).differences()
        if snapshot.registration.job is not None:
            job_ns = snapshot.registration.job_ns
            differing = not_in_shares(self._agent, Comparison(*terms), differing, job_ns)
        # The copy of a database has its commits, but need not have its bytes.
        stored_ns = max(taken_ns, snapshot.restored_ns)
        older = {path: written for path, written in differing.items() if _status(prefix + path)[1] <= stored_ns}
        for path in list(older) if snapshot.is_foreign else ():
            entry = listing.get(path)
            if entry is None or entry.mtime_ns != older[path].mtime_ns:
                del older[path]
        lacking = (differing.keys() - older.keys()) | Comparison(*terms).unrepaired(older).keys()
        self._accounted |= {*files} - {os.path.normpath(prefix + path) for path in lacking}
        self.stored.append(StoredDirectory(top, snapshot.records))

    def _confirm_mounts(self) -> None:
        """Upload the new files of the bucket mounts, and report those that their buckets do not have now."""
        mounts = existing_mounts(self._agent)
        if mounts is None:
            return
        for top in mounts.urls():
            self.current = top
            if not ignores_directory(top, self._ignore):
                for why, files in mounts.push(top, confirm=True).items():
                    self._report(top, top, files, Reason(Code.BUCKET_ERROR, why))

    def _mirrors(self, with_destinations: bool) -> dict[str, str]:
        """Return the directories that mirrors write to, each with the name under which it is reported."""
        agent = self._agent
        routing = agent.routing
        paths = [agent.directory / os.path.expanduser(path) for path, writable in routing.allowed_paths if writable]
        tops = [*map(os.path.realpath, paths)]
        for destination in (*listed(DESTINATIONS), *earlier_mirrors(self._ignore)) if with_destinations else ():
            tops += [destination, beside(destination)]  # a job may still write in an earlier generation
        workspace = workspace_of(routing, agent.directory)
        return {workspace: "workspace"} | {top: top for top in tops if top != workspace}

    def _report_unsent(self, top: str, shown: str) -> None:
        """Report the outputs in a directory, and under their own paths the replaced files that are kept elsewhere."""
        files = list(self._unsent(top))
        self._report(top, shown, (file for file in files if is_within(file, top)), UNSENT)
        for root in roots_of(top):
            self._report(root, root, (file for file in files if is_within(file, root)), UNSENT)

    def _unsent(self, top: str) -> Iterator[str]:
        """Yield the files that no mirror has sent, and note the symlinks."""
        self.current = top
        but = {*self._own, *self._forgotten, str(outermost(self._agent.directory))}
        for path in outputs(top, but, self._until):
            if os.path.islink(path):
                self._links[path] = top
            else:
                yield path

    def _report(self, top: str, shown: str, files: Iterable[str], why: Reason) -> None:
        """Group the files that are neither accounted for nor ignored by their directory directly below the place."""
        by_folder = defaultdict(list)
        for file in sorted({*files} - self._accounted):
            self._accounted.add(file)
            below = file[len(top) :]
            if ignores_file(shown + below, self._ignore):
                continue
            first, has_more, _ = below[1:].partition("/")
            by_folder[f"{shown}/{first}" if has_more else shown].append(file)
        for folder, paths in by_folder.items():
            group = Group(folder, "no kind", why, shown + paths[0][len(top) :], len(paths), _size(paths))
            common = top if top in self._names else os.path.commonpath(paths)
            self._add(group, common, shown)

    def _follow(self, link: str, top: str, places: set[str]) -> None:
        """Report a symlink that leads to files outside all places."""
        target = os.path.realpath(link)
        if not places.isdisjoint([target, *map(str, Path(target).parents)]):
            return
        if files := list(islice(self._files(target, but=places), TARGET_FILES_MAX)):
            why = Reason(Code.UNSUPPORTED_FILE, f"is a symlink to {target}, which is not protected")
            self._add(Group(os.path.dirname(link), "link", why, link, 1, _size(files)), target, top)

    def _add(self, group: Group, path: str, shown: str) -> None:
        """Report a group, with the command that protects `path` and the pattern that dismisses the group."""
        folder = path if os.path.isdir(path) else os.path.dirname(path)
        if folder not in self._watched:  # or else its ignore rules exclude the files
            group.watch = watch_command(self._agent, folder, self._names.get(folder, ""))
        if len(self.groups) >= EXACT_PATTERNS_MAX and group.example != shown:
            group.ignore = f"{glob.escape(shown)}/*"
        self.groups.append(group)


def _size(paths: Iterable[str]) -> int:
    return sum(_status(path)[0] for path in paths)


def _status(path: str) -> tuple[int, int]:
    """Return a file's size and ctime. One that cannot be examined counts as empty and new."""
    with suppress(OSError):
        status = os.lstat(path)
        return status.st_size, status.st_ctime_ns
    return 0, time.time_ns()
