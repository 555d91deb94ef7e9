"""Agents that keep a tally of guesses, differences and direct writes, so that kills can be aimed at them, and be known
to meet them.

As a program this is `spore`, which appends a letter to `tally` in its folder for each chunk that came in such a way. It
writes far smaller files past the page cache than `spore` does: a disk and two cores do not carry many of 64 MiB.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from node.demo.local_fleet import LocalFleet
from protocol.chunks import CHUNK_BYTES
from storage.blobstore import direct_writes, partials, staged_bytes
from storage.files import Bytes, file_system_of
from tests.support.orphans import die_with_the_parent

GUESSED, USED, MADE, DIRECT = b"g", b"u", b"d", b"w"
COUNTED = {
    GUESSED: "chunks guessed",
    USED: "guessed chunks used",
    MADE: "chunks made of differences",
    DIRECT: "fetched chunks written directly",
}
AIMS = {GUESSED: "kills amid guesses", USED: "kills as a guess is used", MADE: "kills amid differences"}
AMID_DIRECT = "kills amid direct writes"
TRAP = "trap"  # a file beside the agents' folders; the agent that takes it away dies
TRAP_SHARE = 0.3  # of direct writes look for it: so not always the first of a file is the last
DIRECT_BYTES_MIN = 2 * CHUNK_BYTES
AIMED_CHUNKS_MAX = 12  # of the sixteen that a file has at least, so many may have come before a kill
SLOW_ENOUGH = "200 MB/s"  # on loopback itself whole chunks may be there sooner, and no differences are asked for
POLL_SECONDS = 0.005  # a chunk takes about as long


def _tallying(command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    return subprocess.Popen(["tests.support.tallies" if word == "node.cli" else word for word in command], **options)


class TalliedFleet(LocalFleet):
    popen = _tallying

    def tally(self, name: str, letter: bytes) -> int:
        with suppress(FileNotFoundError):
            return (self.nodes[name].folder / "tally").read_bytes().count(letter)
        return 0

    def total(self, letter: bytes) -> int:
        return sum(self.tally(name, letter) for name in self.nodes)

    def counts(self) -> dict[str, int]:
        return {what: self.total(letter) for letter, what in COUNTED.items()}

    def next_to_get(self, letter: bytes, count: int, seconds: float) -> str:
        """Wait until a node has got so many more of such chunks, and name it; "" when none does in this time."""
        wanted, until = {name: self.tally(name, letter) + count for name in self.nodes}, time.monotonic() + seconds
        while time.monotonic() < until:
            time.sleep(POLL_SECONDS)
            if name := next((name for name in self.nodes if self.tally(name, letter) >= wanted[name]), ""):
                return name
        return ""

    def killed_amid_a_direct_write(self, seconds: float) -> str:
        """Wait until one of the agents, which all run, has been, and name it; "" when none is in this time."""
        trap, until = self.folder / TRAP, time.monotonic() + seconds
        trap.touch()
        while trap.exists() and time.monotonic() < until:
            time.sleep(POLL_SECONDS)
        if _is_taken(trap):
            return ""
        return str(self.until(lambda: next((n for n, node in self.nodes.items() if not node.running), ""), "a death"))


def writes_directly(folder: Path) -> bool:
    """Whether agents do in this folder. Elsewhere these go the same way, but through the cache."""
    fd = os.open(folder, os.O_RDONLY)
    try:
        return file_system_of(fd) in direct_writes.SUITED
    finally:
        os.close(fd)


def _is_taken(trap: Path) -> bool:
    with suppress(FileNotFoundError):
        trap.unlink()
        return True
    return False


def _tally(letters: bytes) -> None:
    with Path(sys.argv[-1], "tally").open("ab") as tally:
        tally.write(letters)


class _FetchedDirectly(direct_writes.DirectWrites):
    """The kill comes from within: from without it would be late, as a small file is whole within milliseconds."""

    def write(self, chunk: Bytes, offset: int) -> bool:
        written = super().write(chunk, offset)
        if written:
            _tally(DIRECT)
            if random.random() < TRAP_SHARE and _is_taken(Path(sys.argv[-1]).parent / TRAP):
                os.kill(os.getpid(), signal.SIGKILL)
        return written


def _write_small_files_directly() -> None:
    partials.DIRECT_BYTES_MIN = DIRECT_BYTES_MIN
    patch.object(staged_bytes, "DirectWrites", _FetchedDirectly).start()
    if not writes_directly(Path(sys.argv[-1])):
        patch.object(direct_writes, "file_system_of", lambda fd: min(direct_writes.SUITED)).start()
        patch.object(os, "O_DIRECT", 0).start()


def _count(owner: type, method: str, letters: Callable[[Any], bytes]) -> None:
    """From now on, what a method returns is tallied."""
    plain = getattr(owner, method)

    def counted(*arguments: Any) -> Any:
        answer = plain(*arguments)
        _tally(letters(answer))
        return answer

    setattr(owner, method, counted)


if __name__ == "__main__":
    from node.bulk.xor_delta import DifferenceReader
    from node.cli import main
    from storage.blobstore.speculative import SpeculativeStaging

    die_with_the_parent()
    _write_small_files_directly()
    _count(SpeculativeStaging, "write", lambda _: GUESSED)
    _count(SpeculativeStaging, "fill", lambda size_bytes: USED * (size_bytes // CHUNK_BYTES))
    _count(DifferenceReader, "read_chunk", lambda made: MADE * made)
    main()
