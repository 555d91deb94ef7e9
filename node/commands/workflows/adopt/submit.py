"""Submits recovered artifacts to the agent under their original name, timestamp and origin.

The content is sent over the local socket: the agent never opens a path that a caller supplies.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from node.base.ipc.client import Client, response_error
from node.commands.workflows.errors import row_reason
from node.reader.content import Copy
from protocol.errors import NO_REASON, Code, Reason, SporeError, code_of, reason_of
from protocol.names import called, is_folder
from protocol.values import Record
from storage.errors import StoreError
from storage.portable.framing import request_line

NO_CONTENT = Reason(Code.FILE_MISSING, "the disk or backup does not contain this artifact's content")
EXPIRED = Reason(Code.DELETED, "it is older than expire_after of its kind; raise that setting to restore it")
BLOCK_BYTES = 1 << 20
PAGE_BYTES = 48 << 10  # for the records in one request, which is limited to 64 KiB


class UnreadableSourceError(SporeError):
    """The rest of a streamed source cannot be read."""

    code = Code.IO_ERROR


class StreamedContent(NamedTuple):
    """Remote content. `stream` passes the bytes in order to its argument, or raises UnreadableSourceError."""

    stream: Callable[[Callable[[memoryview], object]], None]


Content = Copy | bytes | StreamedContent
Row = dict[str, Any]


@dataclass(slots=True)
class Attempt:
    """An artifact being submitted, with its remaining content sources and the errors of those already tried."""

    record: Record
    contents: Iterator[Content]
    reasons: list[Reason] = field(default_factory=list)


@dataclass(slots=True)
class Delivery:
    """Submits recovered artifacts to the agent. Keeps a result for each one the cluster lacks, and counts the rest."""

    client: Client
    is_backup: bool = False  # the source keeps expired data on purpose, so leaving that out is a failure
    rows: list[Row] = field(default_factory=list)
    there: int = 0  # stored on live nodes
    gone: int = 0  # deleted or superseded
    foreign: int = 0  # bucket objects that no agent wrote
    marked: set[str] = field(default_factory=set)  # streams that an older release has expired or deleted
    newer: dict[str, str] = field(default_factory=dict)  # by name: what is known of a version that the source lacks

    def submit_missing(
        self, records: Iterable[Record], contents: Callable[[Record], Iterator[Content]], left_ms: int = 0
    ) -> None:
        """Submit the records that the cluster lacks. The versions of a name must be ordered newest first."""
        for page in _pages(records):
            self.deliver(Attempt(record, contents(record)) for record in self.missing(page, left_ms))

    def missing(self, records: Iterable[Record], left_ms: int = 0) -> list[Record]:
        """Return the records that the cluster lacks, and count the others."""
        missing = []
        for page in _pages(records):
            for record, verdict in zip(page, self._verdicts(page, left_ms), strict=True):
                if self.is_backup and verdict["standing"] == "gone" and verdict.get("expired"):
                    self.add_row(record, why=EXPIRED)
                    continue
                self.there += verdict["standing"] == "there"
                self.gone += verdict["standing"] == "gone"
                if verdict["standing"] == "missing":
                    missing.append(record)
                    if origin := verdict.get("newer"):
                        self.newer[record.name] = f"{origin} wrote a newer version"
                elif verdict["standing"] == "refused":
                    self.add_row(record, why=row_reason(verdict, Code.INVALID_REQUEST))
        return missing

    def rejects_as_expired(self, index: Record) -> bool:
        """Report a backup's snapshot as not adopted if the cluster lacks it and would delete it again at once."""
        if not self.is_backup:
            return False
        (verdict,) = self._verdicts([index], 0)
        if verdict["standing"] == "there" or not verdict.get("expired"):
            return False
        self.add_row(index, why=EXPIRED)
        return True

    def _verdicts(self, records: list[Record], left_ms: int) -> list[Row]:
        asked = [[r.name, r.hlc, r.origin, r.digest.hex(), r.meta] for r in records]
        verdicts: list[Row] = self.client.ask("missing", records=asked, left_ms=left_ms)
        return verdicts

    def deliver(self, attempts: Iterable[Attempt]) -> None:
        """Submit at most one batch, trying each artifact's sources in order until the agent accepts one.

        All requests are sent before the first response is read, so that small artifacts share their fsyncs.
        """
        waiting = dict(enumerate(attempts))
        while waiting:
            for number, attempt in list(waiting.items()):
                if not self._sent(number, attempt):
                    del waiting[number]
                    self.add_row(attempt.record, why=(attempt.reasons or [NO_CONTENT])[0])
            for _ in range(len(waiting)):
                line = self.client.read_line()
                if line["id"] not in waiting:
                    raise response_error(line)
                if "error" in line:
                    waiting[line["id"]].reasons.append(reason_of(response_error(line)))
                else:
                    self.add_row(waiting.pop(line["id"]).record, copies=line["answer"]["copies"])

    def _sent(self, number: int, attempt: Attempt) -> bool:
        for content in attempt.contents:
            try:
                _send(self.client, number, attempt.record, content)
                return True
            except UnreadableSourceError as error:  # the padding was sent, and the agent will reject it
                attempt.reasons.append(reason_of(error))
                return True
            except ConnectionError:
                raise self.client.gone() from None
            except OSError as error:
                text = f"{error.filename}: {error.strerror}" if error.filename else str(error)
                attempt.reasons.append(Reason(code_of(error), text))
        return False

    def add_row(self, record: Record, copies: int = 0, why: Reason = NO_REASON) -> None:
        facts = {"name": called(record.name), "origin": record.origin, "size": record.size}
        self.rows.append({**facts, "copies": copies, "why": why, "newer": self.newer.get(record.name, "")})


def _pages(records: Iterable[Record]) -> Iterator[list[Record]]:
    """Split records into batches. An older version of a name starts a new batch, so it is checked after the newer."""
    page: dict[str, Record] = {}
    size = 0
    for record in records:
        # allows for digest and timestamp
        line = len(json.dumps([record.name, record.origin, record.meta])) + 100
        if page and (record.name in page or size + line > PAGE_BYTES):
            yield list(page.values())
            page, size = {}, 0
        page[record.name] = record
        size += line
    if page:
        yield list(page.values())


def _send(client: Client, number: int, record: Record, content: Content) -> None:
    """Send one put request with its content. An OSError from the source is raised before anything is sent."""
    arguments = {
        "kind": record.kind,
        "name": record.name,
        "size": record.size,
        "mode": record.mode & 0o777,
        "origin": record.origin,
        "hlc": record.hlc,
        "digest": record.digest.hex(),
        "meta": json.dumps(record.meta),
    }
    if is_folder(record.name):
        arguments["folder"] = True
    line = request_line(number, "put", arguments)
    if isinstance(content, bytes):
        client.sock.sendall(line + content)
        return
    if isinstance(content, Copy):
        if content.size() != record.size:
            raise OSError(f"{content.path} has changed since it was accepted; use `spore put` to store it")
        content = StreamedContent(partial(_read_copy, content, record.size))
    client.sock.sendall(line)
    _send_stream(client, content, record.size)


def _read_copy(copy: Copy, size: int, write: Callable[[memoryview], object]) -> None:
    try:
        for block in copy.blocks(0, size):
            write(memoryview(block))
    except ConnectionError:
        raise
    except (OSError, StoreError) as error:
        raise UnreadableSourceError(str(error)) from None


def _send_stream(client: Client, content: StreamedContent, size: int) -> None:
    """Send exactly `size` bytes, padding with zeros after a read error, so that the agent's digest check fails."""

    def write(piece: memoryview) -> None:
        nonlocal size
        client.sock.sendall(piece)
        size -= len(piece)

    try:
        content.stream(write)
    except UnreadableSourceError:
        while size:
            write(memoryview(bytes(min(BLOCK_BYTES, size))))
        raise
