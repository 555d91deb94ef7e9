"""Chooses the name under which a directory is watched, and whether it continues the snapshots of that name.

A directory may add to an existing history only if it has that history's newest state. Otherwise its first snapshot
would displace another directory's work as the newest.
"""

import os
import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.capture.watch import deletions
from node.capture.watch.registry import Registration
from protocol import shell
from protocol.errors import Code
from protocol.names import check_path
from protocol.streams import order
from protocol.streams.summary import Summary, snapshot_id, stream_of
from protocol.streams.view import StreamView

NAME_BYTES_MAX = 200  # the placement of a stream depends on this much of its name
DEFAULT_NAME_CHARACTERS_MAX = 40


@dataclass(frozen=True, slots=True)
class Naming:
    """The state that decides about the name of one new watch."""

    view: StreamView
    node: str  # this one
    registrations: Sequence[Registration]  # oldest first
    active_names: Collection[str]  # of the running watches
    announced_names: Collection[str]  # that attempts of `spore run` are about to watch
    live_node: Callable[[str], str]  # returns the node on which a run is live, or ""

    def registration_for(self, path: str, name: str, user: int, force: bool, is_run: bool) -> Registration:
        """Return the registration that continues the directory's stream, or a new one with an unused name.

        `name` is "" if the user has chosen none. With `force`, a name that has another directory's snapshots gets a new
        generation. Raises ApiError for such a name otherwise, and for that of a live run unless the run itself asks.
        """
        if name and not is_run and (node := self._node_of_other_writer(name)):
            raise live_run_error(name, node)
        if (known := self._reusable_registration(path, name, user)) is not None:
            return known
        for candidate in [name] if name else _default_names(path, self.node):
            if len(check_path(candidate).encode()) > NAME_BYTES_MAX:
                raise ApiError(f"a watch's name has at most {NAME_BYTES_MAX} bytes", EXIT_USAGE, code=Code.INVALID_NAME)
            if not self._is_taken(candidate) and (name or not self.live_node(candidate)):
                deleted_generation = self.view.trash.generation(stream_of(candidate))
                return Registration(candidate, path, generation=deleted_generation + 1)
        if force and name not in self.active_names and self._may_supersede(name, user):
            return Registration(name, path, generation=order.next_generation(self.view, name, 0))
        restore = shell.command("spore", "restore", name, path)
        raise ApiError(
            f"{name} has the snapshots of another directory; choose another --name, or continue them after `{restore}`",
            code=Code.CONFLICT,
        )

    def _node_of_other_writer(self, name: str) -> str:
        """Return the node on which a run is live, or "" if there is none or the caller may be that run.

        A restart of the agent forgets the announcements, so an unannounced run on this node may be the caller.
        """
        node = self.live_node(name)
        is_announced = name in self.active_names or name in self.announced_names
        may_be_caller = node == self.node and not is_announced
        return "" if may_be_caller else node

    def _reusable_registration(self, path: str, name: str, user: int) -> Registration | None:
        """Return the directory's latest registration under which it can be watched again without displacing anything.

        A live run's name is reused only if the user has asked for that name.
        """
        for known in reversed(self.registrations):
            is_match = known.path == path and name in ("", known.name) and user in (0, known.user)
            if not is_match or known.name in self.active_names:
                continue
            if not name and self.live_node(known.name):
                continue
            if self._has_newest_snapshot(known) or self._may_start_over(known):
                return known
        return None

    def _has_newest_snapshot(self, registration: Registration) -> bool:
        """Whether a directory wrote or was restored from the stream's newest snapshot, so that it may continue it.

        A directory with a higher generation than any snapshot also may: a user has restored an older state on purpose.
        """
        snapshots = order.snapshots_of(self.view, registration.name)
        if not snapshots:
            return False
        newest = snapshots[0]
        if Summary.of(newest).watch == registration.id or snapshot_id(newest) == registration.parent:
            return True
        return order.highest_generation(self.view, registration.name) < registration.generation

    def _may_start_over(self, registration: Registration) -> bool:
        """Whether a registration's name is unused. Its line must not be deleted, as that would hide new snapshots."""
        return not deletions.is_deleted(self.view, registration) and not self._is_taken(registration.name)

    def _is_taken(self, name: str) -> bool:
        """Whether a name is watched on this node, or has snapshots anywhere in the cluster."""
        return name in self.active_names or bool(order.snapshots_of(self.view, name))

    def _may_supersede(self, name: str, user: int) -> bool:
        """Whether a user may read all snapshots of a name. Nobody may displace the private history of another user."""
        return all(Summary.of(index).allows(user) for index in order.snapshots_of(self.view, name))


def live_run_error(name: str, node: str) -> ApiError:
    """Return the refusal of a watch whose name a live run has, because a run must have only one writer."""
    return ApiError(f"the run {name} is live on {node}; watch this directory under another --name", code=Code.CONFLICT)


def _default_names(path: str, node: str) -> list[str]:
    """Return the names to try for a directory: its own, then with the node's name, then with a random suffix too."""
    valid_unicode = Path(path).name.encode(errors="replace").decode()
    simplified = re.sub(r"[^\w.+=-]+", "-", valid_unicode)
    name = simplified[:DEFAULT_NAME_CHARACTERS_MAX].strip(".-") or "files"
    return [name, f"{name}-{node}", f"{name}-{node}-{os.urandom(3).hex()}"]
