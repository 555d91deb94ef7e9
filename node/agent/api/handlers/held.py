"""Stores a trainer's checkpoint as an ordinary artifact, without a copy: hard links hold it until it is durable.

The links are deleted then, so this node does not publish the artifact in its root.
"""

import os
import shutil
import stat
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.handlers.put import PutHandler
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.interface import PutRequest
from node.base.ipc.routes import command
from node.saves.private_directory import volume_of_hook
from protocol.errors import Code
from protocol.retention.space.headroom import needed_bytes
from protocol.steps import step_of
from storage import presence
from storage.archive.tree import read_tree
from storage.blobstore.ingest import Accepted
from storage.blobstore.outside import OutsideFile
from storage.blobstore.safe_paths import signature_of
from storage.errors import StoreError


@dataclass(frozen=True)
class HeldHandler:
    """Handles `put_held`."""

    agent: Agent
    puts: PutHandler

    # Stores a checkpoint by hard links, until it is durable. Fails with `not_found` if it cannot; then use `put`.
    @command
    async def put_held(
        self,
        kind: str,  # a kind of the hosts file
        artifact: str,  # the name below the kind
        path: str,  # the absolute path of a file or directory
        inode: int,  # its inode as the client sees it
        user: int,
        meta: str = "",  # as for `put`
    ) -> r.Put:
        """Store the file or directory at `path`. The code NOT_FOUND means that the client must send it instead."""
        from node.capture.watch.threads import in_thread

        if not path.startswith("/") or "\0" in path:
            raise ApiError("put_held: 'path' must be absolute", EXIT_USAGE)
        try:
            with as_api_error(StoreError):
                real, is_folder = await in_thread(_resolved, path)
                hold = partial(self._hold_folder if is_folder else self._hold_file, real, inode, user)
                request = PutRequest(kind, artifact, 0, meta=meta, folder=is_folder, user=user)
                return await self.puts.put_from(request, partial(in_thread, hold))
        except OSError as error:
            raise _cannot_hold(path, error.strerror or "it cannot be read") from error

    def _hold_file(self, path: Path, inode: int, user: int) -> Accepted:
        from node.capture.watch.access import Access
        from storage.portable.no_follow import FILE_FLAGS

        access = Access(str(path.parent), user)
        with access.opened(), access.folder("") as folder_fd:
            fd = os.open(path.name, FILE_FLAGS, dir_fd=folder_fd)
        try:
            status = os.fstat(fd)
            if status.st_ino != inode or not stat.S_ISREG(status.st_mode):
                raise _cannot_hold(path, "it sees another file there")
            access.check(fd, status)
            volume = volume_of_hook(path.parent, self.agent.directory, self._kept_free_bytes(status.st_size))
            # A hard link does not protect a file such as last.ckpt, which the next save may overwrite in place.
            copy_max_bytes = status.st_size if step_of(path.name) is None else 0
            accepted = self.agent.blobstore.hold_file(
                OutsideFile(fd, path, signature_of(status), copy_max_bytes, volume)
            )
        finally:
            os.close(fd)
        return replace(accepted, mode=status.st_mode & 0o777)

    def _hold_folder(self, path: Path, inode: int, user: int) -> Accepted:
        if user:  # its files are linked by path, with the agent's rights
            raise _cannot_hold(path, "only root and the agent's user may have a directory held")
        if path.lstat().st_ino != inode:
            raise _cannot_hold(path, "it sees another directory there")
        if step_of(path.name) is None and self._has_room_for_copy(path):
            raise _cannot_hold(path, "the next save may overwrite it in place, and a copy fits")
        accepted = self.agent.blobstore.hold_folder(path)
        if accepted is None:
            raise _cannot_hold(path, "its files cannot be linked into the root")
        return accepted

    def _has_room_for_copy(self, folder: Path) -> bool:
        """Whether the trainer's next save still fits after the root has got a copy of a directory."""
        size_bytes = read_tree(folder).size_bytes
        return shutil.disk_usage(self.agent.store.root).free - size_bytes >= self._kept_free_bytes(size_bytes)

    def _kept_free_bytes(self, save_bytes: int) -> int:
        return needed_bytes(save_bytes) + self.agent.routing.min_free_bytes


def _resolved(path: str) -> tuple[Path, bool]:
    """Return a path without symlinks, and whether it is a directory."""
    real = Path(os.path.realpath(path))
    return real, presence.is_dir(real)


def _cannot_hold(path: object, why: str) -> ApiError:
    return ApiError(f"the agent cannot hold {path}: {why}; send it with `put`", code=Code.NOT_FOUND)
