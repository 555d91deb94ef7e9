"""Agents that count speculative chunks, deltas and direct writes, so that kills can target them and prove that they
did.

Run as a program, this file is `spore` with instrumentation: it appends a letter to `tally` in the data directory for
each such chunk. It also uses direct writes for much smaller files, because a small test machine cannot handle many
files of 64 MiB.
"""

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

from node.cli.demo.local_fleet import LocalFleet
from protocol.chunks import CHUNK_BYTES
from storage.blobstore import direct_writes, partials, staged_bytes
from storage.files import Bytes, file_system_of
from tests.support.orphans import die_with_the_parent

SPECULATIVE, USED, MADE, DIRECT = b"g", b"u", b"d", b"w"
COUNTED = {
    SPECULATIVE: "speculative chunks received",
    USED: "speculative chunks used",
    MADE: "chunks rebuilt from deltas",
    DIRECT: "fetched chunks written directly",
}
AIMS = {
    SPECULATIVE: "kills during speculative uploads",
    USED: "kills while speculative data is used",
    MADE: "kills during deltas",
}
AMID_DIRECT = "kills amid direct writes"
TRAP = "trap"  # a file next to the data directories; the agent that deletes it kills itself
# share of direct writes that check for the trap, so that the kill is not always at a file's first write
TRAP_SHARE = 0.3
DIRECT_BYTES_MIN = 2 * CHUNK_BYTES
AIMED_CHUNKS_MAX = 12  # the most chunks received before a targeted kill; each file has at least sixteen
SLOW_ENOUGH = "200 MB/s"  # at full loopback speed, whole chunks can be faster, and receivers request no deltas
POLL_SECONDS = 0.005  # about the transfer time of one chunk


def _tallying(command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        ["tests.support.clusters.tallies" if word == "node.cli" else word for word in command], **options
    )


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
        """Wait until a node receives `count` more chunks of this type, and return its name, or "" on timeout."""
        wanted, until = {name: self.tally(name, letter) + count for name in self.nodes}, time.monotonic() + seconds
        while time.monotonic() < until:
            time.sleep(POLL_SECONDS)
            if name := next((name for name in self.nodes if self.tally(name, letter) >= wanted[name]), ""):
                return name
        return ""

    def killed_amid_a_direct_write(self, seconds: float) -> str:
        """Return the name of the next agent to die during a direct write, or "" on timeout. All must be running."""
        trap, until = self.folder / TRAP, time.monotonic() + seconds
        trap.touch()
        while trap.exists() and time.monotonic() < until:
            time.sleep(POLL_SECONDS)
        if _is_taken(trap):
            return ""
        return str(self.until(lambda: next((n for n, node in self.nodes.items() if not node.running), ""), "a death"))


def writes_directly(folder: Path) -> bool:
    """Return whether this directory supports direct writes. If not, the same code path uses the page cache."""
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
    """Kills its own process. An external kill would be too late, because a small file is written in milliseconds."""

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
    """Wrap a method so that its results are tallied."""
    plain = getattr(owner, method)

    def counted(*arguments: Any) -> Any:
        answer = plain(*arguments)
        _tally(letters(answer))
        return answer

    setattr(owner, method, counted)


if __name__ == "__main__":
    from node.cli import main
    from node.peers.content.xor_delta import XorDeltaReader
    from storage.blobstore.speculative import SpeculativeStaging

    die_with_the_parent()
    _write_small_files_directly()
    _count(SpeculativeStaging, "write", lambda _: SPECULATIVE)
    _count(SpeculativeStaging, "fill", lambda size_bytes: USED * (size_bytes // CHUNK_BYTES))
    _count(XorDeltaReader, "read_chunk", lambda made: MADE * made)
    main()
