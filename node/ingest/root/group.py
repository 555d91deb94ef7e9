"""The NFS group of this node, as the ingestor sees it: its members, their names for files, and their open files.

No host can ask the kernel whether a program on another host is writing a file. Each member therefore lists the files
that its own programs have open for writing in `.spore/claims/open-<node>`, and the others leave those files to it.
"""

import asyncio
import json
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from node.sqlite.revalidation import revalidate
from protocol.fleet import Fleet, Kind
from protocol.names import OWN_FOLDER
from protocol.shared_roots.group import name_under
from protocol.values import NodeId
from storage.blobstore import leases
from storage.blobstore.store import Store
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.writers import paths_open_for_writing

LIST_SECONDS = 1.0  # between searches of /proc; less than `settle_seconds`, so that the list precedes an ingestion
LIST_PAUSE_FACTOR = 20  # a slow search is repeated less often, so that it takes at most 5% of a core
CACHE_SECONDS = 0.25  # the other members' lists are read at most this often
FIRST_CONTACT_SECONDS = 15.0  # after a start, a member that is up may still have no session with this node
NOTE_BYTES_MAX = 16 << 20  # a hundred thousand paths


@dataclass(slots=True)
class Group:
    """Without a declared group, this node is the only member. The callbacks ask the core."""

    store: Store
    fleet: Callable[[], Fleet]
    name_in_root: Callable[[Kind, str], str]
    is_alive: Callable[[NodeId], bool]
    _began: float = field(default_factory=time.monotonic)
    _listing_peers: tuple[NodeId, ...] = ()  # a dead member's programs have closed their files
    _lists: dict[NodeId, frozenset[str]] = field(default_factory=dict)
    _open_here: frozenset[str] = frozenset()
    _read_at: float = -math.inf
    _reading: threading.Lock = field(default_factory=threading.Lock)

    @property
    def exists(self) -> bool:
        return self.fleet().host(self.store.node).nfs_group is not None

    def members(self) -> tuple[NodeId, ...]:
        return self.fleet().nfs_members(self.store.node) or (self.store.node,)

    def is_up(self, node: NodeId) -> bool:
        """Whether a node is a member, and its agent runs on this root."""
        is_unknown = time.monotonic() < self._began + FIRST_CONTACT_SECONDS
        return node in self.members() and (self.is_alive(node) or is_unknown)

    def name_of(self, kind_name: str, path: str) -> str:
        """Return the artifact name of a path in the root; a directory's ends in "/". Raises InvalidNameError."""
        return self.name_in_root(self._kind(kind_name), path)

    def possible_names(self, kind_name: str, path: str) -> list[str]:
        """Return the names that any member may have given to a path. Unlike `name_of`, this is thread-safe."""
        return list(dict.fromkeys(name_under(member, self._kind(kind_name), path) for member in self.members()))

    def _kind(self, name: str) -> Kind:
        return self.fleet().kind(name) or Kind(name)

    # --- notes on the root; these block ---

    def read_note(self, name: str) -> object:
        """Return a note's JSON value, or None if it is missing. Raises ValueError while it is being rewritten."""
        path = self.store.claims / name
        if not os.path.lexists(path):
            revalidate(self.store.claims)
        try:
            with open(os.open(path, FILE_FLAGS), "rb") as file:
                content = file.read(NOTE_BYTES_MAX)
        except OSError:
            return None
        value, _ = json.JSONDecoder().raw_decode(content.decode())  # the rest of a longer predecessor may follow
        return value

    def write_note(self, name: str, value: object) -> None:
        """Overwrite a note in place, because a rename would make other hosts' cached names stale. Raises OSError."""
        path = self.store.claims / name
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
        try:
            fd = os.open(path, flags, 0o644)
        except PermissionError:  # the agent that created it runs as another user
            path.unlink()
            fd = os.open(path, flags, 0o644)
        with open(fd, "wb") as file:
            file.write(json.dumps(value).encode())

    # --- open files ---

    async def share_open_files(self) -> None:
        """Keep this node's list up to date, and have `writer_of` report the other members' writers, until cancelled."""
        listed = None
        root = await asyncio.to_thread(os.path.realpath, self.store.root)
        with self._consulted(root):
            while True:
                self._listing_peers = tuple(m for m in self.members() if m != self.store.node and self.is_up(m))
                listed, cpu_seconds = await asyncio.to_thread(self._list_open_files, root, listed)
                await asyncio.sleep(max(LIST_SECONDS, LIST_PAUSE_FACTOR * cpu_seconds))

    @contextmanager
    def _consulted(self, root: str) -> Iterator[None]:
        def is_listed(path: str) -> bool:
            return path.startswith(f"{root}/") and self.is_open_elsewhere(path.removeprefix(f"{root}/"))

        leases.remote_writers.append(is_listed)
        try:
            yield
        finally:
            leases.remote_writers.remove(is_listed)

    def _list_open_files(self, root: str, listed: list[str] | None) -> tuple[list[str] | None, float]:
        """Rewrite the list if it has changed. Return what it has now, and the CPU time of the search."""
        began = time.thread_time()
        below = (path.removeprefix(f"{root}/") for path in paths_open_for_writing() if path.startswith(f"{root}/"))
        paths = sorted(path for path in below if not path.startswith(f"{OWN_FOLDER}/"))
        self._open_here = frozenset(paths)
        if paths != listed:
            with suppress(OSError):  # the next search tries again
                self.write_note(f"open-{self.store.node}", paths)
                listed = paths
        return listed, time.thread_time() - began

    def is_open_elsewhere(self, path: str) -> bool:
        """Whether a program on another live member has a file of the root open for writing. Thread-safe; blocks."""
        with self._reading:
            if time.monotonic() - self._read_at > CACHE_SECONDS:
                self._lists = {node: self._read_list(node) for node in self._listing_peers}
                self._read_at = time.monotonic()
            return any(path in paths for paths in self._lists.values())

    def is_only_open_elsewhere(self, path: str) -> bool:
        """If programs on two members append to one log, each of those members copies it."""
        return path not in self._open_here and self.is_open_elsewhere(path)

    def _read_list(self, node: NodeId) -> frozenset[str]:
        try:
            paths = self.read_note(f"open-{node}")
        except ValueError:
            return self._lists.get(node, frozenset())
        return frozenset(map(str, paths)) if isinstance(paths, list) else frozenset()
