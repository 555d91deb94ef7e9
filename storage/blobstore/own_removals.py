"""Remembers which paths spore itself has emptied, because those deletions must not spread to other nodes."""

import threading
import time
from collections import OrderedDict
from contextlib import suppress
from pathlib import Path

from protocol.names import OWN_FOLDER, path_key
from storage import presence

PATHS_MAX = 65_536  # four times the events that inotify queues by default
MARKER_SECONDS = 3600.0  # the other agents have handled their events long before


class OwnRemovals:
    """The paths that have had no file since spore removed one. Thread-safe.

    The other agents of a shared root may see a removal too, so it also leaves a marker file in `shared_folder`.
    """

    def __init__(self) -> None:
        self.shared_folder: Path | None = None
        self._lock = threading.Lock()
        self._paths: OrderedDict[str, None] = OrderedDict()

    def add(self, path: str) -> None:
        if path.startswith(f"{OWN_FOLDER}/"):
            return
        with self._lock:
            self._paths[path] = None
            if len(self._paths) > PATHS_MAX:
                self._paths.popitem(last=False)
        if folder := self.shared_folder:
            with suppress(OSError):  # a full disk must still be able to evict
                folder.mkdir(exist_ok=True)
                (folder / path_key(path)).touch()

    def discard(self, path: str) -> None:
        """Note that a path has a file again."""
        with self._lock:
            self._paths.pop(path, None)
        if folder := self.shared_folder:
            with suppress(OSError):
                (folder / path_key(path)).unlink()

    def by_this_agent(self, path: str) -> bool:
        """Never blocks."""
        return path in self._paths

    def by_any_agent(self, path: str) -> bool:
        folder = self.shared_folder
        return path in self._paths or (folder is not None and presence.may_exist(folder / path_key(path)))

    def delete_old_markers(self) -> None:
        if folder := self.shared_folder:
            with suppress(OSError):  # another agent is deleting them
                for marker in folder.iterdir():
                    if time.time() - marker.stat().st_mtime > MARKER_SECONDS:
                        marker.unlink()
