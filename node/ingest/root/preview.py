"""Shows what an agent would do with the files of a directory, using the watcher's own scan. It changes nothing."""

import os
import time
from contextlib import suppress
from dataclasses import dataclass

from node.ingest.root.checkpoints.matcher import CheckpointMatcher
from node.ingest.root.exemptions import Exemptions
from node.ingest.root.patterns import KindPatterns
from node.ingest.root.scan import CheckpointSeen, FileSeen, FolderSeen, read_folder
from node.ingest.root.unmatched import Count, gathered
from node.ingest.root.unprotected import EXTERNAL_LINK
from protocol.errors import Code, Reason, reason_of
from protocol.fleet import Fleet, Kind
from protocol.names import InvalidNameError, folder_name, name_of, publication_path
from protocol.placement.ranking import wanted_by_role

SECONDS_MAX = 10.0  # a user is waiting, and the rest of a large tree rarely shows anything new
ORIGIN = "node"  # stands for the writer's name in the paths of replicas


@dataclass(slots=True)
class Taken:
    """The files, or the directories, that one kind takes below one top-level directory."""

    kind: str
    example: str  # a directory's path ends in "/"
    replica: str  # the example's path on other nodes
    wanted_by: list[str]  # the listed hosts that get all of them
    count: int = 0


@dataclass(slots=True)
class NotTaken:
    """Files that would get no copy."""

    example: str
    why: Reason
    count: int = 0


@dataclass(slots=True)
class Preview:
    taken: list[Taken]
    not_taken: list[NotTaken]
    complete: bool  # False if the directory was too large to read all of it


def preview(fleet: Fleet, directory: str, seconds: float = SECONDS_MAX) -> Preview:
    return _Scan(fleet, os.path.realpath(directory), time.monotonic() + seconds).run()


class _OutOfTimeError(Exception):
    """Ends the scan, also inside one large directory."""


class _Scan:
    def __init__(self, fleet: Fleet, root: str, until: float) -> None:
        ignored = fleet.routing.ignore_files
        self._fleet = fleet
        self._root = root
        self._until = until
        self._kinds = {kind.name: kind for kind in fleet.kinds}
        self._patterns = KindPatterns.of_files(fleet, ignored)
        self._matcher = CheckpointMatcher.of_kinds(root, fleet.kinds, fleet.replica_folders)
        self._count = Count(root, self._is_known, self._refuse_link, Exemptions(root, ignored))
        self._count.replica_folders = fleet.replica_folders
        self._taken: dict[tuple[str, str, bool], Taken] = {}
        self._refused: dict[str, NotTaken] = {}

    def run(self) -> Preview:
        self._count.recount(self._until, ())  # raises the limit of directories
        is_finished = False
        with suppress(_OutOfTimeError):
            self._read_tree()
            is_finished = True
        self._count.end()
        not_taken = list(self._refused.values())
        for group in gathered(self._count.folders.values()):
            why = Reason(Code.NO_MATCHING_KIND, f"no kind matches {', '.join(group.paths())}")
            not_taken.append(NotTaken(group.example, why, group.files))
        not_taken.sort(key=lambda each: (-each.count, each.example))
        taken = [self._taken[key] for key in sorted(self._taken)]
        return Preview(taken, not_taken, is_finished and self._count.complete)

    def _check_time(self) -> None:
        if time.monotonic() >= self._until:
            raise _OutOfTimeError

    def _is_known(self, path: str, status: os.stat_result) -> bool:
        """No file has been put yet. The scan asks this for each file without a kind."""
        self._check_time()
        return False

    def _read_tree(self) -> None:
        """Read breadth first, so that a deep tree does not hide its neighbours."""
        waiting = [""]
        for folder in waiting:
            self._check_time()
            for entry in read_folder(self._root, folder, self._patterns, self._count, self._matcher):
                self._check_time()
                match entry:
                    case FolderSeen(path):
                        waiting.append(path)
                    case CheckpointSeen(path):
                        self._take(self._kinds[self._matcher.found[path]], path, is_folder=True)
                    case FileSeen(path, kind, logged=is_log):
                        if not is_log:  # the database has an entry of its own
                            self._take(self._kinds[kind], path)
                    case _:
                        self._refuse(entry.path, entry.why)
            waiting += self._count.set_aside(folder)

    def _take(self, kind: Kind, path: str, is_folder: bool = False) -> None:
        top = path.partition("/")[0] if "/" in path else ""
        key = (kind.name, top, is_folder)
        per_node = kind.namespace == "node"
        try:
            name = name_of(kind.name, path, ORIGIN, per_node)
        except InvalidNameError as error:
            self._refuse(path, reason_of(error))
            return
        if key not in self._taken:
            replica = publication_path(folder_name(name) if is_folder else name, ORIGIN, "", per_node, kind.replicas)
            self._taken[key] = Taken(kind.name, path + "/" * is_folder, replica, self._consumers(kind))
        self._taken[key].count += 1

    def _consumers(self, kind: Kind) -> list[str]:
        wanting = (name for name, host in self._fleet.hosts.items() if wanted_by_role(kind, host.role))
        return sorted(name for name in wanting if self._fleet.receives(name, kind.name))

    def _refuse(self, path: str, why: Reason) -> None:
        general = Reason(why.code, why.replace(f"{path[:80]!r} ", ""))
        self._refused.setdefault(general, NotTaken(path, general)).count += 1

    def _refuse_link(self, path: str) -> None:
        self._refuse(path, EXTERNAL_LINK)
