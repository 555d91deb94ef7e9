"""What `spore adopt` hands to the agent: artifacts under their own name, stamp and origin, from wherever their bytes
lie."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple, Union

from node.ipc.client import Client, request_line
from node.ipc.errors import AgentResponseError
from protocol.errors import Code, SporeError

if TYPE_CHECKING:
    from protocol.values import Record
    from storage.blobstore.folder_blob import FolderBlob

BLOCK_BYTES = 1 << 20
PAGE_BYTES = 48 << 10  # of the records in one question: a request has 64 KiB at most


class Unreadable(SporeError):
    """The rest of what is poured cannot be had; one sentence."""

    code = Code.IO_ERROR


class Poured(NamedTuple):
    """Bytes that come from afar: `pour` hands them to its argument in order, or raises Unreadable."""

    pour: Callable[[Callable[[memoryview], object]], None]


Content = Union[Path, bytes, Poured, "FolderBlob"]
Row = dict[str, Any]


@dataclass(slots=True)
class Attempt:
    """One artifact on its way: where else its bytes may be, and why they did not come from elsewhere."""

    record: Record
    contents: Iterator[Content]
    reasons: list[str] = field(default_factory=list)


@dataclass(slots=True)
class Delivery:
    """Takes artifacts to the agent, and keeps account: a row for each that was missing, and how many were not."""

    client: Client
    rows: list[Row] = field(default_factory=list)
    there: int = 0  # live nodes have them
    gone: int = 0  # deleted, or outlived by newer versions
    foreign: int = 0  # objects in a bucket that no agent wrote

    def bring(
        self, records: Iterable[Record], contents: Callable[[Record], Iterator[Content]], left_ms: int = 0
    ) -> None:
        """Those that the fleet lacks. Of several versions of a name the newest comes first."""
        for page in _pages(records):
            self.deliver(Attempt(record, contents(record)) for record in self.missing(page, left_ms))

    def missing(self, records: Iterable[Record], left_ms: int = 0) -> list[Record]:
        """Those that the fleet lacks; the others are accounted for."""
        missing = []
        for page in _pages(records):
            asked = [[r.name, r.hlc, r.origin, r.digest.hex(), _listed(r.meta)] for r in page]
            verdicts = self.client.ask("missing", records=asked, left_ms=left_ms)
            for record, verdict in zip(page, verdicts, strict=True):
                self.there += verdict["standing"] == "there"
                self.gone += verdict["standing"] == "gone"
                if verdict["standing"] == "missing":
                    missing.append(record)
                elif verdict["standing"] == "refused":
                    self._account(record, why=verdict["why"])
        return missing

    def deliver(self, attempts: Iterable[Attempt]) -> None:
        """A page at most, sent before the first answer is read: so small artifacts share their syncs. Each comes from
        the first of its places that still has its bytes."""
        waiting = dict(enumerate(attempts))
        while waiting:
            for number, attempt in list(waiting.items()):
                if not self._sent(number, attempt):
                    del waiting[number]
                    self._account(attempt.record, why=(attempt.reasons or ["its bytes are not there"])[0])
            for _ in range(len(waiting)):
                line = self.client.read_line()
                if line["id"] not in waiting:
                    raise AgentResponseError(line["error"], line["exit"])
                if "error" in line:
                    waiting[line["id"]].reasons.append(line["error"])
                else:
                    self._account(waiting.pop(line["id"]).record, copies=line["answer"]["copies"])

    def _sent(self, number: int, attempt: Attempt) -> bool:
        for content in attempt.contents:
            try:
                _send(self.client, number, attempt.record, content)
                return True
            except Unreadable as error:  # the agent refuses what it got instead
                attempt.reasons.append(str(error))
                return True
            except ConnectionError:
                raise self.client.gone() from None
            except OSError as error:
                attempt.reasons.append(f"{error.filename}: {error.strerror}" if error.filename else str(error))
        return False

    def _account(self, record: Record, copies: int = 0, why: str = "") -> None:
        from protocol.names import called

        facts = {"name": called(record.name), "origin": record.origin, "size": record.size}
        self.rows.append({**facts, "copies": copies, "why": why})


def _pages(records: Iterable[Record]) -> Iterator[list[Record]]:
    """No two of one page are versions of one name: of the older one it is asked once the newer is there."""
    page: dict[str, Record] = {}
    size = 0
    for record in records:
        line = len(json.dumps([record.name, record.origin, _listed(record.meta)])) + 100  # its digest and its stamp
        if page and (record.name in page or size + line > PAGE_BYTES):
            yield list(page.values())
            page, size = {}, 0
        page[record.name] = record
        size += line
    if page:
        yield list(page.values())


def _listed(meta: tuple[tuple[str, str | int], ...]) -> list[list[str | int]]:
    return [list(pair) for pair in meta]


def _send(client: Client, number: int, record: Record, content: Content) -> None:
    """Raises OSError before anything was sent."""
    from protocol.names import is_folder

    arguments = {
        "kind": record.kind,
        "name": record.name,
        "size": record.size,
        "mode": record.mode & 0o777,
        "origin": record.origin,
        "hlc": record.hlc,
        "digest": record.digest.hex(),
        "meta": json.dumps(_listed(record.meta)),
    }
    if is_folder(record.name):
        arguments["folder"] = True
    if isinstance(content, bytes):
        client.sock.sendall(request_line(number, "put", arguments) + content)
        return
    if isinstance(content, Poured):
        client.sock.sendall(request_line(number, "put", arguments))
        _pour(client, content, record.size)
        return
    if not isinstance(content, Path):
        if content.size != record.size:
            raise OSError(f"{content.place.path} has changed since it was accepted; `spore put` it as it is now")
        client.sock.sendall(request_line(number, "put", arguments))
        for block in _archive(content):
            client.sock.sendall(block)
        return
    with content.open("rb") as file:
        if file.seek(0, 2) != record.size:
            raise OSError(f"{content} has changed since it was accepted; `spore put` it to have it as it is now")
        file.seek(0)
        client.sock.sendall(request_line(number, "put", arguments))
        for block in _blocks(file, record.size):
            client.sock.sendall(block)


def _pour(client: Client, content: Poured, size: int) -> None:
    """As many bytes as were announced, as `_blocks` has them."""

    def write(piece: memoryview) -> None:
        nonlocal size
        client.sock.sendall(piece)
        size -= len(piece)

    try:
        content.pour(write)
    except Unreadable:
        while size:
            write(memoryview(bytes(min(BLOCK_BYTES, size))))
        raise


def _archive(folder: FolderBlob) -> Iterator[bytes]:
    """As many bytes as were announced, as `_blocks` has them."""
    from storage.errors import StoreError

    done = 0
    while done < folder.size:
        block = bytearray(min(BLOCK_BYTES, folder.size - done))
        with suppress(StoreError):
            folder.read_into(memoryview(block), done)
        yield bytes(block)
        done += len(block)


def _blocks(file: BinaryIO, size: int) -> Iterator[bytes]:
    """As many bytes as were announced: zeros for what cannot be read, which is refused by its digest."""
    while size:
        wanted = min(BLOCK_BYTES, size)
        try:
            block = file.read(wanted)
        except OSError:
            block = b""
        yield block or bytes(wanted)
        size -= len(block) or wanted
