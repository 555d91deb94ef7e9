"""A store: the `.spore/` directory below a root, with its UUID and its paths.

Nodes that share a root share one store. The first node writes the UUID by linking a complete file into place, so nodes
that start together agree on it. Without hard links, one node can replace another's UUID; the other node then restarts
and reads the new one. Per-node directories, and the files in a shared `versions/`, carry the node's name, because each
node removes only its own files.
"""

import errno
import os
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from uuid import UUID, uuid4

from protocol.errors import NO_REASON, Code, Reason, reason_of
from protocol.names import OWN_FOLDER, PEERS_FOLDER, check_node
from protocol.values import Digest, NodeId, StoreId
from storage import presence
from storage.blobstore import detaching
from storage.blobstore.member_locks import MemberLocks
from storage.blobstore.safe_paths import ensure_folder, entry_status, remove_if_there
from storage.checkouts import hide_from_git
from storage.errors import StoreRejectedError, failure
from storage.files import FileLayer, opened, write_synced
from storage.mounts import Mount, mount_at
from storage.portable.no_follow import FILE_FLAGS

STORE_FILE_BYTES_MAX = 64  # a UUID is 36 characters and a newline


@dataclass(frozen=True, slots=True)
class Health:
    """`trouble` is why the store is unusable, if it is. `lost`: it was removed or replaced, so it cannot recover."""

    trouble: Reason = NO_REASON
    lost: bool = False


def _unavailable(why: str, lost: bool = False) -> Health:
    return Health(Reason(Code.STORE_UNAVAILABLE, why), lost)


@dataclass(slots=True)
class Store:
    """An open store, created by `open_store`. `shared` becomes true when another node is found to use the root."""

    root: Path
    node: NodeId
    shared: bool
    uuid: StoreId
    mount_point: Path = Path("/")  # of the file system that held the root when the store was opened
    device: int = 0  # of that file system
    replica_folders: tuple[str, ...] = ()  # those of the fleet, and former ones that still have replicas
    spare_notes: Path | None = None  # outside the store, for copies of the notes of assembled replicas
    mount: Mount = field(default_factory=Mount)  # of the root, when the store was opened
    lock_tests: dict[NodeId, bool] = field(default_factory=dict)  # whether this host sees another node's file locks
    member_locks: MemberLocks = field(init=False, compare=False)

    def __post_init__(self) -> None:
        self.member_locks = MemberLocks(self.claims, self.node)

    def locked(self, key: str) -> AbstractContextManager[None]:
        """Keep the root's other nodes from changing one replica. Raises FileChangingError and OSError."""
        return self.member_locks.holding(key) if self.shared else nullcontext()

    @property
    def reserved_folders(self) -> tuple[str, ...]:
        """The directories in which only replicas belong."""
        return f"{PEERS_FOLDER}/", *self.replica_folders

    @property
    def own(self) -> Path:
        return self.root / OWN_FOLDER

    @property
    def staging(self) -> Path:
        return self.own / "staging" / self.node

    @property
    def versions(self) -> Path:
        return self.own / "versions"

    @property
    def claims(self) -> Path:
        return self.own / "claims"

    def private_path(self, digest: Digest) -> str:
        """Return the path of a digest's private copy, relative to the root."""
        suffix = f".{self.node}" if self.shared else ""
        return f"{OWN_FOLDER}/versions/{digest.hex()}{suffix}"

    def present(self, files: FileLayer) -> bool:
        """Return whether the root still holds this store. If not, a missing file does not mean that it was deleted."""
        try:
            return _read_id(files, self.own / "store") == self.uuid
        except OSError, StoreRejectedError:
            return False

    def trouble(self, files: FileLayer) -> Reason:
        """Return why the store is not writable, or "". Makes a few system calls."""
        return self.health(files).trouble

    def health(self, files: FileLayer) -> Health:
        """Check that the root still holds this store and is writable. Blocks if the root hangs.

        A store whose disk is unmounted is not lost: a new store would fill the disk below the mount point.
        """
        try:
            if _read_id(files, self.own / "store") != self.uuid:
                return _unavailable(f"the store at {self.root} was replaced by another one", lost=True)
            if files.statvfs(self.root).f_flag & os.ST_RDONLY:
                return Health(reason_of(failure(OSError(errno.EROFS, ""), f"write below {self.root}")))
        except FileNotFoundError:
            if os.path.ismount(self.mount_point):
                return _unavailable(f"the store at {self.root} was removed", lost=True)
            return _unavailable(f"the store is not at {self.root} any more: check that its disk is mounted")
        except OSError as error:
            return Health(reason_of(failure(error, f"read the store at {self.root}")))
        except StoreRejectedError as refused:
            return Health(reason_of(refused))
        return Health()


def open_store(root: Path, node: NodeId, files: FileLayer, shared: bool = False) -> Store:
    """Open or create the store of a root. Raises StoreRejectedError."""
    check_node(node)
    own = root / OWN_FOLDER
    try:
        os.makedirs(root, mode=0o755, exist_ok=True)
        folders = [own, own / "staging", own / "staging" / node, own / "versions", own / "claims"]
        for folder in folders:
            _ensure_real_folder(files, folder)
        hide_from_git(own)
        detaching.use_folder(own / "open" / node)
        uuid = _store_id(files, own, node)
        return Store(root, node, shared, uuid, _mount_point(root), os.stat(own).st_dev, mount=mount_at(root))
    except OSError as error:
        raise StoreRejectedError(f"the store {own} cannot be opened: {failure(error, 'prepare it')}") from error


def _mount_point(root: Path) -> Path:
    real = root.resolve()
    return next((path for path in (real, *real.parents) if os.path.ismount(path)), Path("/"))


def _ensure_real_folder(files: FileLayer, folder: Path) -> None:
    ensure_folder(files, folder)
    if presence.is_symlink(folder) or not presence.is_dir(folder):
        raise StoreRejectedError(f"{folder} is not a plain folder; move it away so that spore can create one")


def _store_id(files: FileLayer, own: Path, node: NodeId) -> StoreId:
    """Read the UUID, or create it atomically and durably."""
    path = own / "store"
    temp_file = own / f"store.{node}.new"
    try:
        return _read_id(files, path)
    except FileNotFoundError:
        remove_if_there(files, temp_file)
    write_synced(files, temp_file, f"{uuid4()}\n".encode())
    try:
        files.link(temp_file, path)
    except FileExistsError:
        pass  # another node was first, so its UUID is used
    except OSError:  # for example, the file system has no hard links
        if entry_status(files, path) is None:
            files.rename(temp_file, path)
    remove_if_there(files, temp_file)
    files.fsync_dir(own)
    return _read_id(files, path)


def _read_id(files: FileLayer, path: Path) -> StoreId:
    with opened(files, path, FILE_FLAGS) as fd:
        content = files.pread(fd, STORE_FILE_BYTES_MAX + 1, 0)
    try:
        return UUID(content.decode("ascii").strip()).bytes
    except ValueError as error:
        raise StoreRejectedError(
            f"{path} does not hold a UUID; restore it from a backup, or move it away to give this root a new identity"
        ) from error
