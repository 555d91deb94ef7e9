"""Reads the index and the parts of one snapshot from the local agent, which fetches and verifies them."""

import math
import threading
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from node.base.ipc.client import Client
from node.base.ipc.errors import AgentResponseError
from node.commands.restore.progress import RestoreProgress
from node.commands.restore.threads import PARTS_AT_ONCE, connected, in_threads, is_abandoned
from node.commands.restore.withheld import drop_withheld
from node.commands.workflows.progress import Position, ProgressLine
from protocol.chunks import digest_of
from protocol.errors import Code
from protocol.links.ranges import Span
from storage.portable.destination import Block
from storage.snapshots.entries import InvalidSnapshotError
from storage.snapshots.index import Index, Part, parse_index
from storage.snapshots.listing import PAGE_BYTES_MAX, Listing, Subset

BUCKET_PARTS_AT_ONCE = 32  # half of a run's own agent's clients; its pool decides how many are downloaded at once
UNLISTED = "*"  # among missing paths, it stands for the files whose names are lost
# Errors of this machine or of the request. An older snapshot or a part of this one would be a wrong answer to them.
LOCAL_CODES = (
    *(Code.PERMISSION_DENIED, Code.DISK_FULL, Code.IO_ERROR, Code.STORE_UNAVAILABLE, Code.FORMAT_TOO_NEW),
    *(Code.INTERNAL_ERROR, Code.AGENT_BUSY, Code.AGENT_STOPPING, Code.UNSUPPORTED_REQUEST),
)
READ_ERRORS = (AgentResponseError, InvalidSnapshotError)


@dataclass(slots=True)
class Source:
    """One snapshot. Each read has its own connection, so that threads may read at once. Raises CommandError."""

    directory: Path
    name: str
    snapshot: str
    is_artifact: bool = False  # `name` is a directory of many files or a live file, and not a watch
    agent_directories: list[str] = field(default_factory=list)  # known after `listing`
    superseded_directories: list[str] = field(default_factory=list)  # likewise; the stream has moved on from them
    # likewise; those that wrote this snapshot or continue it, each with its inode at its last snapshot, or 0
    continuing_directories: dict[str, int] = field(default_factory=dict)
    has_ranges: bool = False  # likewise; a retired snapshot is sent only in whole parts
    has_unordered: bool = False  # likewise; see `unordered`
    parts_at_once: int = PARTS_AT_ONCE  # likewise
    is_guest: bool = False  # likewise; the agent is a guest, and the listing then lacks the `withheld` paths
    withheld: list[str] = field(default_factory=list)
    hashes: dict[Part, str] = field(default_factory=dict)  # the BLAKE3 of each part that the agent verifies as it sends
    salvages: bool = False  # content that cannot be read is noted in `missing`, instead of ending the restore
    missing: dict[str, str] = field(default_factory=dict)  # why each path could not be read
    progress: RestoreProgress = field(default_factory=RestoreProgress)  # by default, a read does not wait for a bucket

    def blocks(self, part: Part | None, start: int = 0, end: int = 0) -> Generator[Block]:
        """Yield the content of a part, or of the index. A block is valid only until the next one is requested.

        With `end`, which needs `has_ranges`, yield only that range. The caller must verify it, except as in `hashes`.
        Raises one of `READ_ERRORS` if the content is missing or damaged, or if its bucket stays unavailable.
        """
        return self._read(part, start, end, {})

    @contextmanager
    def unordered(self, part: Part, text: str, skip: Sequence[Span]) -> Iterator[Client | None]:
        """Yield a connection on which a part's unverified chunks follow, or None if the part comes only in order.

        `text` is the plain hash that the part must have, and `skip` has the ranges that are not needed.
        """
        request = {"name": self.name, "snapshot": self.snapshot, "digest": part.digest.hex()}
        with connected(self.directory) as client:
            facts = client.ask("part", **request, unordered=True, skip=skip)
            yield client if facts.get("unordered") and facts["blake3"] == text else None

    def remains(self, part: Part) -> Generator[Block]:
        """Yield the unverified bytes that are left of a part for which `blocks` has failed. There may be none."""
        try:
            yield from self._read(part, 0, 0, {"damaged": True})
        except AgentResponseError as error:
            if error.code is Code.BUCKET_UNAVAILABLE:  # the bytes may be intact
                raise

    def expect(self, total_bytes: int) -> None:
        """Report how many bytes the following reads will need."""
        self.progress.expect(f"{self.name} {self.snapshot}", total_bytes)

    def await_bucket(self, error: AgentResponseError, since: float) -> None:
        """Pause before a failed read is repeated, or raise its error; see `RestoreProgress.await_bucket`."""
        self.progress.await_bucket(error, since, is_abandoned)

    def advance(self, count_bytes: int) -> None:
        """Report that more bytes of the snapshot have arrived. Any thread may call this."""
        self.progress.advance(count_bytes)

    def tolerate(self, error: AgentResponseError | InvalidSnapshotError) -> str:
        """Raise the error of a read, unless the restore goes on without that content. Returns its message."""
        if not self.salvages or error.code in (*LOCAL_CODES, Code.BUCKET_UNAVAILABLE):  # each read would time out
            raise error
        return str(error)

    def _read(self, part: Part | None, start: int, end: int, options: dict[str, object]) -> Generator[Block]:
        """Yield each byte once, and repeat the request after an outage of the bucket.

        An unverified range continues where it has stopped. Other content is requested whole again, because the agent
        verifies whole parts from any source, and the caller may rely on that.
        """
        at = start
        failing_since = math.inf
        while True:
            is_continued = at > start
            is_ranged = bool(end) and not (is_continued and part and self.hashes[part])
            request = options | {"start": at, "end": end} if is_ranged else dict(options)
            offset = at if is_ranged else 0  # of the next byte from the agent
            try:
                with closing(self._request(part, request, is_continued)) as blocks:
                    for block in blocks:
                        known_bytes = max(0, at - offset)
                        wanted_bytes = max(0, end - offset) if end else len(block)
                        fresh = memoryview(block)[known_bytes:wanted_bytes]
                        offset += len(block)
                        at += len(fresh)
                        if fresh:
                            self.advance(len(fresh))
                            yield fresh
                            failing_since = math.inf
                return
            except AgentResponseError as error:
                failing_since = min(failing_since, time.monotonic())
                self.await_bucket(error, failing_since)

    def _request(self, part: Part | None, request: dict[str, object], is_continued: bool) -> Generator[Block]:
        request |= {"name": self.name, "snapshot": self.snapshot}
        request["digest"] = part.digest.hex() if part else ""
        if self.is_artifact:
            request["artifact"] = True
        with connected(self.directory) as client:
            facts = client.ask("part", **request)
            self.agent_directories += facts.get("agent_directories", ())
            self.superseded_directories += facts.get("superseded_directories", ())
            self.continuing_directories |= facts.get("continuing_directories", {})
            if part is None:
                self.has_ranges = facts.get("ranges", False)
                self.has_unordered = facts.get("unordered", False)
                self.parts_at_once = BUCKET_PARTS_AT_ONCE if facts.get("private") else PARTS_AT_ONCE
                self.is_guest = facts.get("guest", False)
            elif not is_continued:  # the hash must hold for the earlier bytes too
                self.hashes[part] = facts.get("blake3", "")
            yield from client.blocks()

    def index(self) -> Index:
        """Download and validate the index. Also raises InvalidSnapshotError."""
        return parse_index(self._whole(None))

    def listing(self, only: Subset | None = None) -> Listing:
        """Download and validate the listing, or at least the rows of `only`. Also raises InvalidSnapshotError."""
        index = self.index()
        pages = [index.parts[number] for layer in index.layers for number in layer]
        contents = dict(zip(pages, in_threads(self._page, pages, threading.Event()), strict=True))
        listing = Listing.load(index, contents.__getitem__, None if index.incomplete else only)  # those get renamed
        if self.is_guest:
            self.withheld = drop_withheld(listing)
        return listing

    def _page(self, part: Part) -> bytes | None:
        try:
            content = self._whole(part)
            if digest_of(content)[0] != part.digest:
                raise InvalidSnapshotError("it does not match its hash")
        except READ_ERRORS as error:
            self.missing[UNLISTED] = f"a page of the listing, with the names of files, is lost: {self.tolerate(error)}"
            return None
        return content

    def _whole(self, part: Part | None) -> bytes:
        content = bytearray()
        for block in self.blocks(part):
            content += block
            if len(content) > PAGE_BYTES_MAX:
                raise InvalidSnapshotError("its index or a page of its listing is too large")
        return bytes(content)


@dataclass(slots=True)
class ShownSource(Source):
    """A source that can show the progress of a download."""

    _progress: ProgressLine | None = None
    _total_bytes: int = 0
    _done_bytes: int = 0
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @contextmanager
    def showing(self, total_bytes: int) -> Iterator[None]:
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self.expect(total_bytes)
        try:
            with ProgressLine(f"get {self.name}") as self._progress:
                yield
        finally:
            self._progress = None

    def advance(self, count_bytes: int) -> None:
        Source.advance(self, count_bytes)
        with self._lock:
            if self._progress is not None:
                self._done_bytes = min(self._total_bytes, self._done_bytes + count_bytes)
                self._progress.show(Position(self._done_bytes, self._total_bytes))
