"""Coordinates the ranks of a distributed job: all ranks call, rank 0 acts, and all get its result or its error.

Without a shared file system, each host has only part of a checkpoint, which is useless alone. The other ranks therefore
send their files to rank 0 over a dedicated gloo group. That group also lets them wait longer than NCCL's watchdog
allows, and outside the training thread.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from spore.errors import SporeError

WAIT_MAX = timedelta(days=1)  # rank 0 has its own timeout, and gloo notices at once if it dies
PIECE_BYTES = 16 << 20  # files are sent in pieces of this size

Result = TypeVar("Result")


class File(NamedTuple):
    """The metadata of one checkpoint file on one rank."""

    mtime_ns: int
    size: int
    mode: int


class Ranks:
    """The processes of this job, or this process alone. Every rank must create it at the same point in its program."""

    def __init__(self) -> None:
        self._dist: Any = sys.modules.get("torch.distributed", False)
        joined = self._dist and self._dist.is_available() and self._dist.is_initialized()
        self.count: int = self._dist.get_world_size() if joined else 1
        self.rank: int = self._dist.get_rank() if joined else 0
        self._group = _group_beside(self._dist.group.WORLD) if self.count > 1 else None

    def later(self, work: Callable[[], Result]) -> Future[Result]:
        """Queue `work` on one background thread, so that all ranks run their collectives in the same order."""
        return _thread(os.getpid()).submit(work)

    def now(self, work: Callable[[], Result]) -> Result:
        """Run `work` after all queued work. A single process runs it in the calling thread, where Ctrl-C stops it."""
        if self.count > 1:
            return self.later(work).result()
        self.later(lambda: None).result()
        return work()

    def each(self, work: Callable[[], Result]) -> list[Result]:
        """Return the result of `work` on each rank. An error on one rank is raised on all, so that none hangs."""
        if self.count == 1:
            return [work()]
        outcome: tuple[Any, Exception | None]
        try:
            outcome = work(), None
        except Exception as error:
            known = isinstance(error, (SporeError, OSError))  # other exceptions may not be picklable
            outcome = None, error if known else SporeError(f"rank {self.rank} failed: {error!r}", code="internal_error")
        outcomes: list[Any] = [None] * self.count
        self._dist.all_gather_object(outcomes, outcome, group=self._group)
        for _, failure in outcomes:
            if failure is not None:
                raise failure
        return [result for result, _ in outcomes]

    def first(self, work: Callable[[], Result]) -> Result:
        """Run `work` on rank 0, and return its result on every rank."""
        results: list[Any] = self.each(work if self.rank == 0 else lambda: None)
        return results[0]  # type: ignore[no-any-return]  # of `work`

    def assemble(self, folder: Path) -> None:
        """Wait until all ranks have written a directory, then give rank 0 the newest version of each file in it."""
        if self.count == 1:
            return
        self.each(lambda: None)
        seen = self.each(lambda: _files(folder))
        newest: dict[str, tuple[int, File]] = {}
        for rank, files in enumerate(seen):
            for path, file in files.items():
                if path not in newest or file.mtime_ns > newest[path][1].mtime_ns:
                    newest[path] = rank, file
        lacking = [(path, rank, file) for path, (rank, file) in sorted(newest.items()) if rank]
        try:
            failures = [
                self._send_file(folder / path, rank, file) for path, rank, file in lacking if self.rank in (0, rank)
            ]
            self.each(lambda: _raise_any(failures))
            self.first(lambda: _publish({folder / path: file for path, _, file in lacking}))
        finally:
            for path, _, _ in () if self.rank else lacking:
                with suppress(OSError):
                    _temp_file(folder / path).unlink()

    def _send_file(self, path: Path, sender: int, file: File) -> OSError | None:
        """Send one file to a temp file on rank 0. After a disk error, keep transferring, so both ranks stay in step."""
        import torch

        failure = None
        for at in range(0, file.size or 1, PIECE_BYTES):
            piece = bytearray(min(PIECE_BYTES, file.size - at))
            if piece and not self.rank:
                self._dist.recv(torch.frombuffer(piece, dtype=torch.uint8), sender, group=self._group)
            try:
                _read_into(piece, path, at) if self.rank else _write(piece, _temp_file(path), at)
            except OSError as error:
                failure = error
            if piece and self.rank:
                self._dist.send(torch.frombuffer(piece, dtype=torch.uint8), 0, group=self._group)
        return failure


@cache
def _group_beside(_world: object) -> Any:
    return sys.modules["torch.distributed"].new_group(backend="gloo", timeout=WAIT_MAX)


@cache
def _thread(_process_id: int) -> ThreadPoolExecutor:
    """Return this process's worker thread. The cache key is the pid, because threads do not survive a fork."""
    return ThreadPoolExecutor(1, thread_name_prefix="spore")


def _files(folder: Path) -> dict[str, File]:
    """Return the files below a directory. The result is empty if the path is a file or is missing on this host."""
    found = {}
    for above, _, names in os.walk(folder):
        for path in (Path(above, name) for name in names):
            if not path.is_symlink():
                status = path.stat()
                found[str(path.relative_to(folder))] = File(status.st_mtime_ns, status.st_size, status.st_mode & 0o777)
    return found


def _temp_file(path: Path) -> Path:
    return path.with_name(f".{path.name}.part")


def _read_into(piece: bytearray, path: Path, at: int) -> None:
    with path.open("rb") as file:
        file.seek(at)
        if file.readinto(piece) != len(piece):
            raise OSError(f"{path} was truncated while it was sent to rank 0")


def _write(piece: bytearray, temp_file: Path, at: int) -> None:
    temp_file.parent.mkdir(parents=True, exist_ok=True)
    with temp_file.open("ab" if at else "wb") as file:
        file.write(piece)


def _publish(files: dict[Path, File]) -> None:
    """Rename the temp files into place. Each keeps its writer's mtime, so that the next save counts as newer."""
    for path, file in files.items():
        temp_file = _temp_file(path)
        temp_file.chmod(file.mode)
        os.utime(temp_file, ns=(file.mtime_ns, file.mtime_ns))
        temp_file.rename(path)


def _raise_any(failures: list[OSError | None]) -> None:
    for failure in failures:
        if failure is not None:
            raise failure
