"""Pipelines many puts over one connection: the calling thread sends files, and a second thread reads the responses.

The agent reads ahead within its limits and responds in any order. No request is retried. Small files are sent in
batches, so ten thousand of them take only a few hundred system calls on the socket.
"""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from node.base.ipc.address import attached, widen
from node.base.ipc.client import Client, ask, response_error
from node.base.ipc.errors import CommandError
from node.commands.workflows.put.sources import Opened, Source, SourceError, opened
from storage.portable.framing import request_line
from storage.portable.sources import MARKER, Passed

BATCH_BYTES = 128 << 10  # a UNIX socket's buffer holds about 200 KiB


@dataclass(frozen=True, slots=True)
class Terms:
    """How many remote copies and failure domains each put waits for, and for how long."""

    wait_copies: int = 0
    domains: int = 0
    timeout_seconds: float = 0.0

    def arguments(self) -> dict[str, Any]:
        """Return the request arguments. Defaults are omitted to keep thousands of request lines short."""
        terms = {"wait_copies": self.wait_copies, "domains": self.domains, "timeout_seconds": self.timeout_seconds}
        return {name: value for name, value in terms.items() if value}


@dataclass(slots=True)
class Tally:
    """Progress counters. Both threads write them, and the progress display reads them."""

    files: int
    total_bytes: int = 0  # the total size of the sources opened so far
    read_bytes: int = 0
    answered: int = 0
    oldest: Source | None = None  # the oldest source without a response


class Pipeline:
    """Uploads files to the agent in order. `outcomes[i]` is the response or the error for `sources[i]`."""

    def __init__(
        self, directory: Path, terms: Terms, sources: list[Source], on_progress: Callable[[Tally], None]
    ) -> None:
        self._directory, self._terms, self._sources, self._on_progress = directory, terms, sources, on_progress
        self.outcomes: dict[int, dict[str, Any] | CommandError] = {}
        self.tally = Tally(len(sources))

    def run(self) -> None:
        """Put all sources. Raises NoAgentError if it cannot connect, and records other failures in `outcomes`."""
        start = 0
        while start < len(self._sources):
            with Client(self._directory) as client:
                client.require_support("put")
                start = _Run(self, client).run(start)

    @cached_property
    def passes_descriptors(self) -> bool:
        """Whether the agent reads large files from their descriptors."""
        with suppress(CommandError, OSError):
            return bool(ask(self._directory, "descriptors")["usable"])
        return False


class _Run:
    """One connection of a pipeline. It ends when all requests are answered, or when an upload must be aborted."""

    def __init__(self, pipeline: Pipeline, client: Client) -> None:
        self._pipeline, self._client = pipeline, client
        self._sources, self._outcomes, self._tally = pipeline._sources, pipeline.outcomes, pipeline.tally
        self._end = len(self._sources)  # the index after the last source
        self._waiting: dict[int, Source] = {}  # the unanswered requests
        self._error: CommandError | None = None  # why the agent closed the connection
        self._changed = threading.Condition()
        self._closing = False
        self._batch = bytearray()
        self._row: dict[str, Any] | None = None  # the agent's unread report on a put with descriptors

    def run(self, start: int) -> int:
        """Put the sources from index `start`, and return the index at which the next connection continues."""
        reader = threading.Thread(target=self._read, daemon=True)
        reader.start()
        following = self._end
        try:
            following = self._send_all(start)
            self._flush()
            self._await(lambda: not self._waiting)
        except BrokenPipeError, ConnectionResetError:
            self._await(lambda: False)  # the agent closed the connection; the reader gets the reason
        finally:
            self._closing = True
            with suppress(OSError):
                self._client.sock.shutdown(socket.SHUT_RDWR)  # wakes the reader
            reader.join()
        if self._error is not None:
            for index in range(start, self._end):
                self._outcomes.setdefault(index, self._error)
            return self._end
        return following

    def _send_all(self, start: int) -> int:
        for index in range(start, self._end):
            if self._error is not None:
                return self._end
            try:
                with opened(self._sources[index]) as found:
                    if not self._send(index, found):
                        return index + 1
            except SourceError as error:
                self._outcomes[index] = error
        return self._end

    def _send(self, index: int, found: Opened) -> bool:
        """Send one source. Return False if it failed midway: only closing the connection aborts an upload."""
        passing = bool(found.passable) and self._pipeline.passes_descriptors
        self._expect(index, found, passing)
        if found.inline is not None:
            self._batch += found.inline
            self._tally.read_bytes += found.size
            if len(self._batch) >= BATCH_BYTES:
                self._flush()
            return True
        self._flush()
        widen(self._client.sock)
        try:
            return self._stream(index, found, passing)
        except SourceError as error:
            with self._changed:
                self._waiting.pop(index, None)
            self._outcomes[index] = error
            return False

    def _stream(self, index: int, found: Opened, passing: bool) -> bool:
        if passing and self._until_ready(index) is None:
            return False
        for piece in found.pieces(passing):
            if isinstance(piece, Passed):
                self._client.sock.sendmsg([MARKER], attached(piece.descriptor))
                if (taken := self._until_ready(index)) is None:
                    return False
                piece.taken = taken
            else:
                self._client.sock.sendall(piece)
                self._tally.read_bytes += len(piece)
                self._pipeline._on_progress(self._tally)
        return True

    def _until_ready(self, index: int) -> int | None:
        """Wait until the agent wants more content. Return the bytes that it took from a descriptor; None on failure."""
        before = self._tally.read_bytes
        while True:
            self._await(lambda: self._row is not None or index not in self._waiting)
            with self._changed:
                row, self._row = self._row, None
            if row is None:
                return None
            self._tally.read_bytes = before + row["taken"]
            if row["ready"]:
                return int(row["taken"])

    def _expect(self, index: int, found: Opened, passing: bool) -> None:
        source = self._sources[index]
        with self._changed:
            self._waiting[index] = source
        self._tally.total_bytes += found.size
        header = {"kind": source.kind, "name": source.name, "size": found.size, "mode": found.mode}
        named = f'["default_name",{source.default_name:d}]'
        header["meta"] = f'[["mtime",{found.mtime_ns}],["source","{source.encoded_path}"],{named}]'
        if found.snapshot or found.folder:
            header["folder" if found.folder else "snapshot"] = True
        if passing:
            header["files"] = found.passable
        self._batch += request_line(index, "put", header | self._pipeline._terms.arguments())

    def _flush(self) -> None:
        if self._batch:
            self._client.sock.sendall(self._batch)
            self._batch.clear()
        self._pipeline._on_progress(self._tally)

    def _await(self, condition: Callable[[], bool]) -> None:
        """Update the progress display until the condition holds or the connection closes."""
        with self._changed:
            while not condition() and self._error is None:
                self._changed.wait(0.2)
                self._tally.oldest = next(iter(self._waiting.values()), None)
                self._pipeline._on_progress(self._tally)

    def _read(self) -> None:
        """Record each response until the connection closes. Runs in the reader thread."""
        try:
            while True:
                self._record(self._client.read_line())
        except (CommandError, OSError, ValueError) as error:
            with self._changed:
                if not self._closing:
                    self._error = error if isinstance(error, CommandError) else self._client.gone()
                self._changed.notify()

    def _record(self, line: dict[str, Any]) -> None:
        index = line.get("id")
        with self._changed:
            if index is None:
                raise response_error({"error": "the agent sent a response without an id"} | line)
            if line.get("more"):
                self._row = line["answer"]
            elif self._waiting.pop(index, None) is not None:
                self._outcomes[index] = response_error(line) if "error" in line else line["answer"]
                self._tally.answered += 1
            self._changed.notify()
