"""Simulates power loss: a file layer journals operations, and `crash_states` yields each disk that a crash could leave.

Usage:

    files = RecordingFiles(tmp_path / "disk")          # journals everything below this directory
    wal = Wal.open(tmp_path / "disk" / "wal", files)   # run the code under test on it
    files.mark("accepted 7")                           # record a guarantee at the moment it is given
    for state in crash_states(files, random_seeds=3):  # every journal prefix, with several losses each
        state.write_to(tmp_path / "after" / str(n))    # an ordinary directory for the code under test to open
        assert promises(state.marks) <= recovered      # `state.marks` are the marks that precede the crash
        # put `state.why` into the assertion message: it names the prefix, the losses and the last operation

Operations are also performed on the real disk, so reads see their results. Files that exist when the recorder is
created count as durable. Operations outside the directory are not recorded.

A crash may follow any journalled operation, and may lose the following:

- Content: each write, truncation or allocation since the file's last `fsync`/`fdatasync` may be present, absent, torn
  at 512-byte sectors, or replaced by zeros (the size was persisted but the data was not).
- Names: each create, link, rename, unlink and mkdir may be lost independently until `fsync_dir` of its directory (of
  both directories, for a rename between two). A rename is atomic. Syncing a file does not make its name durable,
  although ext4 happens to do so.

A `syncfs` that returns True makes everything durable. `sync_file_range` makes nothing durable.

Each prefix yields the state in which nothing unsynced survives, the state in which everything does, and `random_seeds`
mixtures. A failed write is journalled as far as it reached the real file. `RecordingFiles(root,
inner=FailingFiles(...))` combines recording with injected faults.
"""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from storage.files import Bytes, FileLayer
from tests.support.disks.crashed_disks import (
    ROOT,
    Attributes,
    Disk,
    File,
    Marked,
    Named,
    Operation,
    Resized,
    Survival,
    SyncedAll,
    SyncedFile,
    SyncedFolder,
    Tree,
    Wrote,
)


class RecordingFiles(FileLayer):
    """A file layer whose `journal` can be replayed; see the module's docstring."""

    def __init__(self, root: Path, inner: FileLayer | None = None) -> None:
        self.root = Path(os.path.abspath(root))
        self.root.mkdir(parents=True, exist_ok=True)
        self.journal: list[Operation] = []
        self.initial = Disk()
        self._inner = inner or FileLayer()
        self._names: dict[tuple[int, str], int] = {}  # the current node of each directory entry
        self._nodes: dict[int, tuple[int, int]] = {}  # fd -> (node, open flags)
        self._next_node = 1
        self._adopt_folder(self.root, ROOT)

    def mark(self, mark: object) -> None:
        """Add a mark to the journal, usually for a guarantee that holds from this point on."""
        self.journal.append(Marked(mark))

    # Node numbers

    def _adopt_folder(self, path: Path, node: int) -> None:
        self.initial.folders.add(node)
        for name in sorted(os.listdir(path)):
            self._adopt(path / name, node, name)

    def _adopt(self, path: Path, folder: int, name: str) -> int:
        """Record an existing file that the journal does not know as durable."""
        node = self._new_node()
        self._names[folder, name] = node
        self.initial.names[folder, name] = node
        if path.is_dir():
            self._adopt_folder(path, node)
        else:
            info = path.stat()
            self.initial.contents[node] = File(bytearray(path.read_bytes()), info.st_mode & 0o7777, info.st_mtime_ns)
        return node

    def _new_node(self) -> int:
        self._next_node += 1
        return self._next_node - 1

    def _locate(self, path: Path) -> tuple[int, str] | None:
        """Return the parent directory's node number and the entry name, or None outside the root."""
        try:
            parts = Path(os.path.abspath(path)).relative_to(self.root).parts
        except ValueError:
            return None
        if not parts:
            return ROOT, ""
        node = ROOT
        here = self.root
        for part in parts[:-1]:
            here /= part
            known = self._names.get((node, part))
            node = self._adopt(here, node, part) if known is None else known
        return node, parts[-1]

    def _node(self, path: Path) -> int | None:
        place = self._locate(path)
        if place is None or place == (ROOT, ""):
            return None if place is None else ROOT
        known = self._names.get(place)
        return self._adopt(path, *place) if known is None else known

    def _change_names(self, verb: str, *changes: tuple[Path, int | None], made_folder: int | None = None) -> None:
        placed = [(place, node) for path, node in changes if (place := self._locate(path))]
        for place, node in placed:
            if node is None:
                self._names.pop(place, None)
            else:
                self._names[place] = node
        if placed:
            whole = tuple((folder, name, node) for (folder, name), node in placed)
            self.journal.append(Named(verb, whole, made_folder))

    # Descriptors

    def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
        place = self._locate(path)
        is_new = place is not None and not os.path.lexists(path)
        fd = self._inner.open(path, flags, mode)
        if place is None:
            return fd
        if is_new:
            node = self._new_node()
            self._nodes[fd] = (node, flags)
            self._change_names("create", (path, node))
            self.journal.append(Attributes(node, mode=os.fstat(fd).st_mode & 0o7777))
        else:
            self._nodes[fd] = (self._node(path) or ROOT, flags)
            if flags & os.O_TRUNC:
                self.journal.append(Resized(self._nodes[fd][0], 0))
        return fd

    def close(self, fd: int) -> None:
        self._nodes.pop(fd, None)
        self._inner.close(fd)

    def read(self, fd: int, size_bytes: int) -> bytes:
        return self._inner.read(fd, size_bytes)

    def pread(self, fd: int, size_bytes: int, offset: int) -> bytes:
        return self._inner.pread(fd, size_bytes, offset)

    def writev(self, fd: int, buffers: list[Bytes]) -> int:  # type: ignore[override]
        start = self._position(fd)
        try:
            return self._inner.writev(fd, buffers)
        finally:
            self._note_written(fd, start, b"".join(buffers), os.lseek(fd, 0, os.SEEK_CUR) - start)

    def pwrite(self, fd: int, payload: Bytes, offset: int) -> int:
        written = self._inner.pwrite(fd, payload, offset)
        self._note_written(fd, offset, bytes(payload), written)
        return written

    def _position(self, fd: int) -> int:
        _, flags = self._nodes.get(fd, (None, 0))
        return os.lseek(fd, 0, os.SEEK_END if flags & os.O_APPEND else os.SEEK_CUR)

    def _note_written(self, fd: int, offset: int, content: bytes, written_bytes: int) -> None:
        if fd in self._nodes and written_bytes > 0:
            self.journal.append(Wrote(self._nodes[fd][0], offset, content[:written_bytes]))

    def _note(self, fd: int, make: type, *arguments: object) -> None:
        if fd in self._nodes:
            self.journal.append(make(self._nodes[fd][0], *arguments))

    def ftruncate(self, fd: int, size_bytes: int) -> None:
        self._inner.ftruncate(fd, size_bytes)
        self._note(fd, Resized, size_bytes)

    def fallocate(self, fd: int, offset: int, size_bytes: int) -> None:
        self._inner.fallocate(fd, offset, size_bytes)
        self._note(fd, Resized, offset + size_bytes, True)

    def punch(self, fd: int, offset: int, size_bytes: int) -> None:
        self._inner.punch(fd, offset, size_bytes)
        self._note_written(fd, offset, bytes(size_bytes), size_bytes)

    def fstat(self, fd: int) -> os.stat_result:
        return self._inner.fstat(fd)

    def fchmod(self, fd: int, mode: int) -> None:
        self._inner.fchmod(fd, mode)
        self._note(fd, Attributes, mode)

    def futime_ns(self, fd: int, mtime_ns: int) -> None:
        self._inner.futime_ns(fd, mtime_ns)
        self._note(fd, Attributes, None, mtime_ns)

    # Durability

    def fsync(self, fd: int) -> None:
        self._inner.fsync(fd)
        self._note(fd, SyncedFile)

    def fdatasync(self, fd: int) -> None:
        self._inner.fdatasync(fd)
        self._note(fd, SyncedFile)

    def syncfs(self, fd: int) -> bool:
        durable = self._inner.syncfs(fd)
        if durable:
            self.journal.append(SyncedAll())
        return durable

    def sync_file_range(self, fd: int, offset: int, size_bytes: int) -> None:
        self._inner.sync_file_range(fd, offset, size_bytes)

    def fsync_dir(self, path: Path) -> None:
        self._inner.fsync_dir(path)
        node = self._node(path)
        if node is not None:
            self.journal.append(SyncedFolder(node))

    # Names

    def rename(self, source: Path, target: Path) -> None:
        node = self._node(source)
        self._inner.rename(source, target)
        self._change_names("rename", (source, None), (target, node))

    def rename_new(self, source: Path, target: Path) -> None:
        node = self._node(source)
        self._inner.rename_new(source, target)
        self._change_names("rename", (source, None), (target, node))

    def link(self, source: Path, target: Path) -> None:
        node = self._node(source)
        self._inner.link(source, target)
        self._change_names("link", (target, node))

    def unlink(self, path: Path) -> None:
        self._node(path)
        self._inner.unlink(path)
        self._change_names("unlink", (path, None))

    def mkdir(self, path: Path, mode: int = 0o700) -> None:
        self._inner.mkdir(path, mode)
        node = self._new_node()
        self._change_names("mkdir", (path, node), made_folder=node)

    def rmdir(self, path: Path) -> None:
        self._node(path)
        self._inner.rmdir(path)
        self._change_names("rmdir", (path, None))

    def stat(self, path: Path) -> os.stat_result:
        return self._inner.stat(path)

    def lstat(self, path: Path) -> os.stat_result:
        return self._inner.lstat(path)

    def listdir(self, path: Path) -> list[str]:
        return self._inner.listdir(path)

    def statvfs(self, path: Path) -> os.statvfs_result:
        return self._inner.statvfs(path)

    # In-kernel copies are journalled as writes of the copied bytes

    def reflink(self, source_fd: int, target_fd: int) -> None:
        self._inner.reflink(source_fd, target_fd)
        size_bytes = os.fstat(source_fd).st_size
        self._note_written(target_fd, 0, os.pread(source_fd, size_bytes, 0), size_bytes)

    def copy_file_range(
        self, source_fd: int, target_fd: int, size_bytes: int, source_offset: int, target_offset: int
    ) -> int:
        copied = self._inner.copy_file_range(source_fd, target_fd, size_bytes, source_offset, target_offset)
        self._note_written(target_fd, target_offset, os.pread(target_fd, copied, target_offset), copied)
        return copied


@dataclass(frozen=True, slots=True)
class CrashState:
    """One disk state that a power loss could leave. `marks` lists the marks made before the crash, in order."""

    why: str
    tree: Tree
    marks: tuple[object, ...]

    def write_to(self, folder: Path) -> Path:
        """Write the tree to a new directory, and return that directory."""
        folder.mkdir(parents=True)
        for path, file in self.tree.items():
            if file is None:
                (folder / path).mkdir()
                continue
            (folder / path).write_bytes(file.content)
            (folder / path).chmod(file.mode | 0o600)
            if file.mtime_ns is not None:
                os.utime(folder / path, ns=(file.mtime_ns, file.mtime_ns))
        return folder


def crash_states(recorded: RecordingFiles, random_seeds: int = 3) -> Iterator[CrashState]:
    """Yield the possible crash states, skipping those that repeat an earlier tree with the same marks."""
    disk = recorded.initial
    disk = Disk(dict(disk.names), {node: file.copy() for node, file in disk.contents.items()}, set(disk.folders))
    marks: list[object] = []
    seen: set[tuple[int, int]] = set()
    for prefix in range(len(recorded.journal) + 1):
        if prefix:
            operation = recorded.journal[prefix - 1]
            disk.feed(operation)
            if isinstance(operation, Marked):
                marks.append(operation.mark)
        for choice, survival in _survivals(prefix, random_seeds):
            tree = disk.crash(survival)
            key = (_fingerprint(tree), len(marks))
            if key not in seen:
                seen.add(key)
                last = recorded.journal[prefix - 1] if prefix else "nothing"
                yield CrashState(f"{choice} of what was not synced after {prefix}: {last!r:.200}", tree, tuple(marks))


def _survivals(prefix: int, random_seeds: int) -> Iterator[tuple[str, Survival]]:
    yield "nothing", Survival(0)
    yield "everything", Survival(1)
    for seed in range(random_seeds):
        yield f"seed {seed}", Survival((0.25, 0.5, 0.8)[seed % 3], seed=prefix * 1_000 + seed)


def _fingerprint(tree: Tree) -> int:
    return hash(tuple((path, file and (bytes(file.content), file.mode, file.mtime_ns)) for path, file in tree.items()))


class FailingFiles(FileLayer):
    """Fails chosen calls: `FailingFiles(inner, verbs={"writev"}, at=3, code=errno.ENOSPC)` fails the third writev.

    Calls of the named methods are counted from 1. Call number `at` and the next `times - 1` calls raise
    `OSError(code)`. A failing write stores half of its bytes, as on a disk that fills up. `calls` counts the calls, so
    a test can fail each call in turn until none is left.
    """

    def __init__(self, inner: FileLayer | None = None, *, verbs: set[str], at: int, code: int, times: int = 1) -> None:
        self._wrapped = inner or FileLayer()
        self.verbs = verbs
        self.at = at
        self.code = code
        self.times = times
        self.calls = 0

    @property
    def has_failed(self) -> bool:
        return self.calls >= self.at

    def __getattribute__(self, name: str) -> object:
        if name.startswith("_") or name not in _FILE_CALLS:
            return super().__getattribute__(name)
        method = getattr(self._wrapped, "writev" if name == "write" else name)
        if name == "write":
            return lambda fd, payload: self.writev(fd, [payload])
        return lambda *arguments: self._call(name, method, arguments)

    def _call(self, name: str, method, arguments):  # type: ignore[no-untyped-def]
        if name in self.verbs:
            self.calls += 1
            if self.at <= self.calls < self.at + self.times:
                if name == "writev":
                    whole = b"".join(arguments[1])
                    with contextlib.suppress(OSError):
                        method(arguments[0], [whole[: len(whole) // 2]])
                raise OSError(self.code, os.strerror(self.code))
        return method(*arguments)


_FILE_CALLS = {name for name in vars(FileLayer) if not name.startswith("_")}
