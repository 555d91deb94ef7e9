"""The processes of a distributed job as one: all call, the first acts, and all get its result or its error.

Ranks on several hosts without a shared file system each have only their part of a checkpoint, and half a checkpoint is
worse than none. So what the first rank lacks is sent to it, over a gloo group of our own: that also lets the others
wait for longer than NCCL's watchdog would, and in another thread than the one that trains.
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

WAIT_MAX = timedelta(days=1)  # for the first rank, which has its own time limit; one that dies is noticed at once
PIECE_BYTES = 16 << 20  # of a file that is sent

Result = TypeVar("Result")


class File(NamedTuple):
    """One file of a folder, as a rank sees it."""

    mtime_ns: int
    size: int
    mode: int


class Ranks:
    """All processes of this job, or this one alone. Every rank makes it at the same point of its program."""

    def __init__(self) -> None:
        self._dist: Any = sys.modules.get("torch.distributed", False)
        joined = self._dist and self._dist.is_available() and self._dist.is_initialized()
        self.count: int = self._dist.get_world_size() if joined else 1
        self.rank: int = self._dist.get_rank() if joined else 0
        self._group = _group_beside(self._dist.group.WORLD) if self.count > 1 else None

    def later(self, work: Callable[[], Result]) -> Future[Result]:
        """In the one thread that speaks in our group, so that all ranks do so in the same order."""
        return _thread(os.getpid()).submit(work)

    def now(self, work: Callable[[], Result]) -> Result:
        """After all that was to be done later. Alone, it is done in this thread, where Ctrl-C ends it."""
        if self.count > 1:
            return self.later(work).result()
        self.later(lambda: None).result()
        return work()

    def each(self, work: Callable[[], Result]) -> list[Result]:
        """What it returned on each rank. An error of any is raised on all: else those would wait for ever."""
        if self.count == 1:
            return [work()]
        outcome: tuple[Any, Exception | None]
        try:
            outcome = work(), None
        except Exception as error:
            known = isinstance(error, (SporeError, OSError))  # others may not get through pickle
            outcome = None, error if known else SporeError(f"rank {self.rank} failed: {error!r}", code="internal_error")
        outcomes: list[Any] = [None] * self.count
        self._dist.all_gather_object(outcomes, outcome, group=self._group)
        for _, failure in outcomes:
            if failure is not None:
                raise failure
        return [result for result, _ in outcomes]

    def first(self, work: Callable[[], Result]) -> Result:
        """What it returned on the first rank."""
        results: list[Any] = self.each(work if self.rank == 0 else lambda: None)
        return results[0]  # type: ignore[no-any-return]  # of `work`

    def assemble(self, folder: Path) -> None:
        """Once all ranks have written, give the first the newest version of each file that any has in a folder."""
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
                self._carry(folder / path, rank, file) for path, rank, file in lacking if self.rank in (0, rank)
            ]
            self.each(lambda: _raise_any(failures))
            self.first(lambda: _publish({folder / path: file for path, _, file in lacking}))
        finally:
            for path, _, _ in () if self.rank else lacking:
                with suppress(OSError):
                    _temp_file(folder / path).unlink()

    def _carry(self, path: Path, sender: int, file: File) -> OSError | None:
        """One file into its draft at the first rank. Whatever a disk says, all pieces travel: both stay in step."""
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
    """A forked process has none of its parent's threads."""
    return ThreadPoolExecutor(1, thread_name_prefix="spore")


def _files(folder: Path) -> dict[str, File]:
    """None where it is a file, or this rank's host has nothing of it."""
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
            raise OSError(f"{path} was cut off while it was sent to the first rank")


def _write(piece: bytearray, temp_file: Path, at: int) -> None:
    temp_file.parent.mkdir(parents=True, exist_ok=True)
    with temp_file.open("ab" if at else "wb") as file:
        file.write(piece)


def _publish(files: dict[Path, File]) -> None:
    """Each with its writer's time: by that, the next save into this folder is known to be newer."""
    for path, file in files.items():
        temp_file = _temp_file(path)
        temp_file.chmod(file.mode)
        os.utime(temp_file, ns=(file.mtime_ns, file.mtime_ns))
        temp_file.rename(path)


def _raise_any(failures: list[OSError | None]) -> None:
    for failure in failures:
        if failure is not None:
            raise failure
