"""Replicates a live file into segments in memory, without an agent, and runs SQL in another process."""

import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from node.capture.live.capture import Capture
from node.capture.live.tracker import Tracker, TrackerServices
from node.sqlite.pages import Outcome, PageReader, Source
from protocol.chunks import digest_of
from protocol.effects import Inline
from protocol.values import Digest
from storage.blobstore.blobs import InlineBlob
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.ingest import Accepted
from storage.segments.assembly import Assembly

# A process loses its POSIX locks on a file when it closes any descriptor of it, so the writer needs its own process.
PROGRAM = """
import hashlib, json, os, sqlite3, sys
connections = {}
for line in sys.stdin:
    path, number, sql = json.loads(line)
    try:
        if sql == "close":
            answer = [each.close() for key, each in connections.items() if number in (key[1], None)]
            connections = {key: each for key, each in connections.items() if number not in (key[1], None)}
        else:
            if (path, number) not in connections:
                connections[path, number] = sqlite3.connect(path, isolation_level=None, timeout=0)
                connections[path, number].execute("PRAGMA synchronous=OFF")
            connection = connections[path, number]
            if sql == "dump":
                answer = hashlib.sha256("".join(connection.iterdump()).encode()).hexdigest()
            else:
                answer = [connection.execute(each).fetchall() for each in sql.split(";")][-1]
        print(json.dumps([answer, None]), flush=True)
    except sqlite3.Error as error:
        print(json.dumps([None, str(error)]), flush=True)
"""


class Program:
    """Runs SQL in another process, on numbered connections that never wait for a lock."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._start()

    def _start(self) -> None:
        command = [sys.executable, "-I", "-S", "-c", PROGRAM]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def run(self, sql: str, connection: int | None = 0) -> Any:
        """Run statements and return the rows of the last. "close" closes the connection, and "dump" hashes all rows."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(json.dumps([str(self.path), connection, sql]), file=self._process.stdin, flush=True)
        answer, error = json.loads(self._process.stdout.readline())
        if error:
            raise sqlite3.OperationalError(error)
        return answer

    def kill(self) -> None:
        with self._process:
            self._process.kill()

    def crash(self) -> None:
        self.kill()
        self._start()


@contextmanager
def program(path: Path) -> Iterator[Program]:
    running = Program(path)
    try:
        yield running
    finally:
        running.kill()


def dump_of(path: Path, journal_mode: str = "delete") -> str:
    """Check a self-contained database, and return what `Program` returns for "dump"."""
    with closing(sqlite3.connect(f"file://{path}?mode=ro", uri=True)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert connection.execute("PRAGMA journal_mode").fetchone() == (journal_mode,)
        return sha256("".join(connection.iterdump()).encode()).hexdigest()


class MemoryStore:
    """The methods of a blob store that a capture calls."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.store = SimpleNamespace(root=folder)
        self.space = SimpleNamespace(require_local=lambda size_bytes: None)
        self.blobs: dict[Digest, bytes] = {}
        self.written_bytes = 0

    def temp_file(self, size_bytes: int = 0) -> Path:
        return self.folder / f"temp-{os.urandom(8).hex()}"

    def accept_bytes(self, content: bytes) -> Accepted:
        digest, plain = digest_of(content)
        self.blobs[digest] = content
        self.written_bytes += len(content)
        return Accepted(digest, plain, len(content), 0o600, Inline(content), None, ())

    def accept_temp_file(self, temp_file: Path) -> Accepted:
        return self.accept_bytes(temp_file.read_bytes())

    def open_blob(self, digest: Digest) -> InlineBlob | None:
        return InlineBlob(self.blobs[digest]) if digest in self.blobs else None


def tracker_of(path: str, store: MemoryStore) -> Tracker:
    """Return a tracker of a database in the store's directory."""
    blobstore = cast(BlobStore, store)
    services = TrackerServices(blobstore, store.folder, lambda part: None, lambda: False, lambda _: True, lambda: None)
    return Tracker(path, False, services)


class Replicator:
    """Takes the snapshots of one source, as a follower does. `digests` are those of the newest one."""

    def __init__(self, source: Source, folder: Path, earlier: Replicator | None = None) -> None:
        self.source, self.folder = source, folder
        self.store: MemoryStore = earlier.store if earlier else MemoryStore(folder)
        self.digests: list[Digest] = earlier.digests if earlier else []
        self.capture = Capture(source.content, cast(BlobStore, self.store), folder, lambda part: None)
        self.capture.resume(self.digests)
        self.reader = PageReader(source, self)
        self.scanned = self.snapshots = 0  # blocks that were read in scans
        self.on_block = lambda block: None  # after the sink has taken a block
        self.on_read = lambda block: None  # after the source has read one, and before the next poll
        self._read_block = source.read_block
        source.read_block = self.read_block

    def read_block(self, block: int) -> bytes:
        content = self._read_block(block)
        self.on_read(block)
        return content

    def close(self) -> None:
        self.source.close()
        self.source.read_block = self._read_block
        self.capture.close()

    def begin(self, page_bytes: int) -> None:
        self.capture.begin(page_bytes)

    def block(self, block: int, content: bytes, skipped: int) -> None:
        self.scanned += 1
        self.capture.block(block, content, skipped)
        self.on_block(block)

    def pages(self, pages: Any) -> None:
        self.capture.pages(pages)

    def snapshot(self, seconds: float = 5.0) -> Outcome:
        self.capture.prepare(self.source)
        outcome = self.reader.read(seconds, lambda: False)
        if outcome is Outcome.DONE and (taken := self.capture.finish(self.reader.size)):
            self.digests, self.snapshots = [*taken.needs, taken.index.digest], self.snapshots + 1
        return outcome

    def assembly(self, digests: list[Digest] | None = None, partial: bool = False) -> Assembly:
        return Assembly((InlineBlob(self.store.blobs[each]) for each in digests or self.digests), partial=partial)

    def content(self) -> bytes:
        return b"".join(self.assembly().blocks())

    def dump(self) -> str:
        """Assemble the newest snapshot, and return `dump_of` it."""
        (self.folder / "restored.db").write_bytes(self.content())
        return dump_of(self.folder / "restored.db")
