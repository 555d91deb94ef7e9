"""One program for each writing habit. Its content follows from its step, so any copy can be checked afterwards.

A program pauses in the middle of each step, and a copy that is taken then is torn. This module imports nothing from the
product.
"""

import mmap
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from random import Random

STAMP_BYTES = 8
RECORD_BYTES = 1_000
NOTHING = -1  # the progress of a copy that has no step

Files = Mapping[str, bytes]  # by their paths in the program's directory
Pause = Callable[[], object]


def stamp(step: int) -> bytes:
    return b"%08d" % step


def read_stamp(content: bytes, offset: int = 0) -> int:
    digits = content[offset : offset + STAMP_BYTES]
    return int(digits) if len(digits) == STAMP_BYTES and digits.isdigit() else NOTHING


class Program(ABC):
    """Writes step 0 with `create`, and each later step with `write`."""

    keeps_open = False  # no copy after step 0 is known to be whole

    def __init__(self, folder: Path, file_name: str, size: int, seed: int) -> None:
        self.folder = folder
        self.file_name = file_name
        self.path = folder / file_name
        self.size = size
        self.seed = seed
        self.noise = Random(seed).randbytes(size)
        self.resources = ExitStack()

    @abstractmethod
    def content(self, step: int) -> bytes:
        """Return the content of `path` after a step."""

    @abstractmethod
    def write(self, step: int, pause: Pause) -> None:
        """Write a step, and call `pause` in the middle of it."""

    @abstractmethod
    def step_in(self, content: bytes) -> int:
        """Return the last step of which a copy has all the data. The copy may also have parts of later steps."""

    def create(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        self.path.write_bytes(self.content(0))

    def open(self) -> None:
        """Prepare for step 1, whether or not step 0 was created."""
        self.folder.mkdir(parents=True, exist_ok=True)

    def progress(self, files: Files) -> int:
        return self.step_in(files.get(self.file_name, b""))

    def is_whole(self, name: str, content: bytes) -> bool:
        step = self.step_in(content)
        return name == self.file_name and step != NOTHING and content == self.content(step)

    def is_one_moment(self, files: Files) -> bool:
        return True

    def record(self, step: int) -> bytes:
        """Return a line of text."""
        return (
            stamp(step) + Random(f"{self.seed} {step}").randbytes(RECORD_BYTES).hex().encode()[9:RECORD_BYTES] + b"\n"
        )

    def records(self, step: int) -> bytes:
        return b"".join(self.record(number) for number in range(1, step + 1))

    def records_in(self, tail: bytes) -> int:
        complete = len(tail) // RECORD_BYTES
        return complete if tail.startswith(self.records(complete)) else NOTHING


class Overwrite(Program):
    """Saves a model in place, as `torch.save` does. No two saves have a chunk in common."""

    def content(self, step: int) -> bytes:
        return b"".join((stamp(step), memoryview(self.noise)[step:], self.noise[:step]))

    def write(self, step: int, pause: Pause) -> None:
        self.save(self.path, step, pause)

    def save(self, path: Path, step: int, pause: Pause) -> None:
        content = memoryview(self.content(step))
        with open(path, "wb", buffering=0) as file:
            file.write(content[: self.size // 2])
            pause()
            file.write(content[self.size // 2 :])

    def step_in(self, content: bytes) -> int:
        step = read_stamp(content)
        return step if step != NOTHING and content == self.content(step) else NOTHING


class Rename(Overwrite):
    """Saves a model under a temporary name, and renames it."""

    def write(self, step: int, pause: Pause) -> None:
        temporary = self.folder / f"{self.file_name}.tmp"
        self.save(temporary, step, pause)
        temporary.rename(self.path)


class Append(Program):
    """Opens a log for each line that it adds."""

    def __init__(self, folder: Path, file_name: str, size: int, seed: int) -> None:
        super().__init__(folder, file_name, size, seed)
        self.noise = self.noise[: size // 2].hex("\n", RECORD_BYTES // 2).encode() + b"\n"

    def content(self, step: int) -> bytes:
        return self.noise + self.records(step)

    def open(self) -> None:
        if not self.path.exists():
            self.create()

    def write(self, step: int, pause: Pause) -> None:
        with open(self.path, "ab", buffering=0) as file:
            self.add_line(file, step, pause)

    def add_line(self, file, step: int, pause: Pause) -> None:
        line = self.record(step)
        file.write(line[: RECORD_BYTES // 2])
        pause()
        file.write(line[RECORD_BYTES // 2 :])

    def is_whole(self, name: str, content: bytes) -> bool:
        """The log has also ended at each line of step 0."""
        is_early_state = content.endswith(b"\n") and self.noise.startswith(content)
        return is_early_state or super().is_whole(name, content)

    def step_in(self, content: bytes) -> int:
        return self.records_in(content[len(self.noise) :]) if content.startswith(self.noise) else NOTHING


class AppendToOpenLog(Append):
    """Keeps its log open. Each copy that ends with a complete line is whole."""

    def open(self) -> None:
        super().open()
        self.file = self.resources.enter_context(self.path.open("ab", buffering=0))

    def write(self, step: int, pause: Pause) -> None:
        self.add_line(self.file, step, pause)


class KeepOpen(Program):
    """Keeps a table open, as HDF5 does. A step changes it in two places, and adds a record."""

    keeps_open = True

    def content(self, step: int) -> bytes:
        return stamp(step) + self.noise + stamp(step) + self.records(step)

    def open(self) -> None:
        super().open()
        self.descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o644)
        self.resources.callback(os.close, self.descriptor)
        if not os.fstat(self.descriptor).st_size:
            os.write(self.descriptor, self.content(0))

    def write(self, step: int, pause: Pause) -> None:
        os.pwrite(self.descriptor, stamp(step), 0)
        pause()
        os.pwrite(self.descriptor, self.record(step), os.fstat(self.descriptor).st_size)
        os.pwrite(self.descriptor, stamp(step), STAMP_BYTES + self.size)

    def step_in(self, content: bytes) -> int:
        return min(self.stamped_step(content), self.records_in(content[2 * STAMP_BYTES + self.size :]))

    def stamped_step(self, content: bytes) -> int:
        if not content.startswith(self.noise, STAMP_BYTES):
            return NOTHING
        return min(read_stamp(content), read_stamp(content, STAMP_BYTES + self.size))


class Map(KeepOpen):
    """Changes a table through a shared mapping, as LMDB can. No event reports that, and the size stays the same."""

    def content(self, step: int) -> bytes:
        return stamp(step) + self.noise + stamp(step)

    def open(self) -> None:
        super().open()
        self.mapping = self.resources.enter_context(mmap.mmap(self.descriptor, 0))

    def write(self, step: int, pause: Pause) -> None:
        self.mapping[:STAMP_BYTES] = stamp(step)
        pause()
        self.mapping[-STAMP_BYTES:] = stamp(step)

    def step_in(self, content: bytes) -> int:
        return self.stamped_step(content)


class BusyDirectory(Program):
    """Adds an episode to a dataset and overwrites the index, as Minari does. `path` has the earlier episodes."""

    INDEX = "metadata.json"

    def content(self, step: int) -> bytes:
        return self.noise

    def step_in(self, content: bytes) -> int:
        return 0 if content == self.noise else NOTHING

    def files(self, step: int) -> dict[str, bytes]:
        episodes = {self.episode(number): self.record(number) for number in range(1, step + 1)}
        return {self.file_name: self.noise, self.INDEX: self.index(step), **episodes}

    def episode(self, step: int) -> str:
        return f"episode-{step}.dat"

    def index(self, step: int) -> bytes:
        return b'{"episodes": "%s"}' % stamp(step)

    def create(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        for name, content in self.files(0).items():
            (self.folder / name).write_bytes(content)

    def open(self) -> None:
        if not self.path.exists():
            self.create()

    def write(self, step: int, pause: Pause) -> None:
        with open(self.folder / self.INDEX, "wb") as index:
            (self.folder / self.episode(step)).write_bytes(self.record(step))
            pause()
            index.write(self.index(step))

    def progress(self, files: Files) -> int:
        if files.get(self.file_name) != self.noise:
            return NOTHING
        return next(step - 1 for step in count(1) if files.get(self.episode(step)) != self.record(step))

    def is_whole(self, name: str, content: bytes) -> bool:
        if name == self.file_name:
            return content == self.noise
        if name == self.INDEX:
            return content == self.index(read_stamp(content, content.find(b"0")))
        return name == self.episode(read_stamp(content)) and content == self.record(read_stamp(content))

    def is_one_moment(self, files: Files) -> bool:
        return files == self.files(self.progress(files))
