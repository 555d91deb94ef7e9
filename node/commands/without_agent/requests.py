"""Answers the read requests of `spore runs`, `logs` and `restore` from a `StoreView`, in the command's own process.

The commands talk to it through a socket in a private temporary directory, so they run the same code as with an agent.
"""

import asyncio
import os
import sys
import tempfile
import threading
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Annotated, Any

from node.agent.api.output_reader import OutputReader
from node.agent.api.retired_rows import retired_rows
from node.agent.api.server import ApiServer
from node.agent.api.skipping import chunks_without, skipped_spans
from node.agent.api.stream_rows import StreamRows
from node.agent.api.unordered import Placed, no_chunks, unordered_chunks
from node.base.ipc.address import SOCKET_NAME
from node.base.ipc.errors import ApiError, as_api_error
from node.base.ipc.routes import Route, Seconds, Size, command, routes_of
from node.base.render.text import counted, moment
from node.commands.without_agent.view import StoreView
from node.reader.content import Copy
from node.reader.unnamed import UNNAMED
from protocol.composites import Position
from protocol.errors import NO_REASON, Code, Reason, SporeError
from protocol.names import INDEX_KIND, is_composite
from protocol.retention.retired import recoverable
from protocol.run_states import FINISHED
from protocol.runs.health import Protection, health_of
from protocol.shares.saves import Save
from protocol.streams.output import hosts_of
from protocol.streams.summary import output_stream, short_name, stream_of
from protocol.streams.view import StreamView
from protocol.values import Record
from storage.errors import StoreError
lazy from node.agent.api import saves

Row = dict[str, Any]
Blocks = AsyncGenerator[bytes]
READS_MAX = 3  # of a live run's output, whose writer prunes the segments that it has merged
SOCKET_PARENT = None if sys.platform == "linux" else "/tmp"  # noqa: S108 - only /proc reaches a socket at a long path


@contextmanager
def serving(store: StoreView) -> Iterator[Path]:
    """Yield a directory that commands can use in place of an agent's data directory."""
    with (
        tempfile.TemporaryDirectory(prefix="spore-store-", dir=SOCKET_PARENT) as folder,
        closing(asyncio.new_event_loop()) as loop,
    ):
        # Only this user can enter the directory, so the server need not ask for SO_PEERCRED, which macOS lacks.
        server = ApiServer(Path(folder, SOCKET_NAME), StoreRequests(store), user_of=lambda _: os.geteuid())
        loop.run_until_complete(server.start())
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield Path(folder)
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.run_until_complete(server.stop())
            loop.run_until_complete(loop.shutdown_asyncgens())


class _StoreRoutes(dict[str, Route]):
    def __missing__(self, command: str) -> Route:
        raise ApiError(f"{command} needs an agent", code=Code.INVALID_REQUEST)


class StoreRequests:
    """Each command takes the same arguments as an agent's, whose handlers are too slow to import here.

    "Durable" means that the directories have every part.
    """

    def __init__(self, store: StoreView) -> None:
        self.routes: Mapping[str, Route] = _StoreRoutes(routes_of(StoreRequests))
        self._store = store
        self._retired: dict[str, Record] = {}  # the records that `retired` has listed, by name and by digest

    @property
    def _view(self) -> StreamView:
        """A bucket's view is replaced whenever it is read again."""
        return self._store.streams

    @property
    def _rows(self) -> StreamRows:
        return StreamRows(self._view, self._store.may_be_whole)

    def route(self, command: str) -> Callable[..., Any]:
        handler: Callable[..., Any] = getattr(self, command)
        return handler

    async def refresh(self, pattern: str) -> str:
        """Do nothing, because a stored root has no fleet."""
        return ""

    def record_name(self, name: str) -> str:
        return name

    # --- listings ---

    @command
    async def runs(self, user: int, name: str = "") -> list[Row]:
        if name:
            self._require(name)
        rows = []
        for run in [short_name(name)] if name else self._store.directories():
            health = health_of(self._view, run, is_durable=self._view.is_available)
            if health is None:
                continue
            newest = self._newest(run)
            row = dict(self._rows.run(health, newest, user if name else None))
            why = self._remark(newest, is_whole=bool(row["durable"]))
            protection = Protection.PROTECTED if row["durable"] else Protection.AT_RISK
            rows.append(row | {"why": why, "protection": str(protection), "attention": ""})
        return rows

    def _remark(self, newest: Row, is_whole: bool) -> Reason:
        if newest["name"].startswith(UNNAMED):
            text = f"{moment(newest['time'])}, {counted(newest['files'], 'file')}: {newest['path']}"
            return Reason(Code.NOT_FOUND, text)
        return NO_REASON if is_whole else self._store.LACKS_PARTS

    @command
    async def watches(self, user: int, only: str = "") -> list[Row]:
        return list(map(self._newest, self._store.directories()))

    def _newest(self, name: str) -> Row:
        versions = self._store.versions(stream_of(name))
        return {"name": name, "watched": False, "snapshots": len(versions), **self._rows.snapshot(versions[0])}

    def _require(self, name: str) -> None:
        if short_name(name) not in self._store.directories():
            message = (
                f"{name} is not stored there; `spore runs` and `spore verify` list the names, with the same option"
            )
            raise ApiError(message, code=Code.NOT_FOUND)

    @command
    async def snapshots(self, name: str) -> Sequence[object]:
        self._require(name)
        return [{**row, "available": row["durable"]} for row in await self._rows.snapshots(name)]

    @command
    async def retired(self, name: str, timeout_seconds: Seconds = 0.0) -> Row:
        """One directory may still list a snapshot as kept that another one has retired."""
        reader = self._store.reader
        covered = filter(self._view.retirements.covers, reader.records.values())
        records = [record for record in (*reader.retired, *covered) if is_composite(record.name)]
        self._retired = {key: record for record in records for key in (record.name, record.digest.hex())}
        found = recoverable(self._view, stream_of(name), records)
        rows = retired_rows(self._view, found, lambda record: len(reader.copies(record.digest)))
        return {"snapshots": rows, "no_room": {}, "not_asked": {}}

    @command
    async def saves(self, name: str) -> Sequence[object]:
        return await self._rows.saves(name)

    @command
    async def save_files(self, name: str, user: int, version: str = "") -> Sequence[object]:
        save = self._save(name, version)
        return saves.file_rows(save, await saves.read_files(self._content, save))

    def _save(self, name: str, version: str) -> Save:
        return next(save for save in self._view.saves(name) if save.digest.hex() == version)

    @command
    async def run_log(
        self,
        run: str,
        user: int,
        host: Annotated[int, 999_999] = 0,
        lines: int = 50,
        after: dict[str, Any] | None = None,
    ) -> Row:
        for _ in range(READS_MAX):
            view = self._view
            pieces = await OutputReader(view, self._content).read(output_stream(run, host), lines, after, user)
            if view is self._view:
                break
        state = self._store.state or (FINISHED if pieces or run in self._store.directories() else "")
        return {"state": state, "hosts": hosts_of(self._view, run), "pieces": pieces}

    @command
    async def restored(self, name: str, path: str, snapshot: str, user: int) -> Row:
        """There is no node that could remember the destination."""
        return {}

    # --- content ---

    @command
    async def part(
        self,
        name: str,
        snapshot: str,
        user: int,
        digest: str = "",
        start: Size = 0,
        end: Size = 0,
        artifact: bool = False,
        damaged: bool = False,
        unordered: bool = False,
        skip: list[object] | None = None,
    ) -> tuple[Row, Blocks | AsyncGenerator[Placed]]:
        """Send a verified part or index. With `damaged`, send what is left of a part, whose files have own hashes."""
        position = Position.parse(snapshot)
        index = self._view.at(name if artifact else stream_of(name), position) if position else None
        record = next(iter(self._view.ctx.catalog.sharers(bytes.fromhex(digest))), None) if digest else index
        record = record or self._retired.get(digest or f"{INDEX_KIND}/{stream_of(name)}/{snapshot}")
        if record is None:
            raise ApiError("its description is lost", code=Code.DATA_DAMAGED)
        if unordered:
            read = self._store.chunk_reader(record)
            offsets = chunks_without(record.size, skipped_spans("part", skip or []))
            header = {"size": record.size, "blake3": record.blake3.hex(), "unordered": read is not None}
            return header, no_chunks() if read is None else unordered_chunks(read, offsets)
        copy = await self._copy_of(record, damaged)
        own = [str(root.absolute()) for root in self._store.reader.roots]  # a restore must not move them aside
        header = {"size": record.size, "ranges": True, "unordered": True, "private": True, "agent_directories": own}
        return header, _read(copy, start, end or record.size)

    async def _content(self, record: Record) -> bytes:
        copy = await self._copy_of(record)
        return b"".join([block async for block in _read(copy, 0, record.size)])

    async def _copy_of(self, record: Record, may_be_damaged: bool = False) -> Copy:
        reader = self._store.reader
        copies = reader.copies(record.digest)
        if not copies:
            raise ApiError(f"the stored file {record.digest.hex()[:12]} is missing", code=Code.FILE_MISSING)
        with as_api_error(SporeError):
            intact = await asyncio.to_thread(reader.intact, record.digest)
        if intact is None and not may_be_damaged:
            raise ApiError(f"{copies[0].path} is damaged or unreadable", code=Code.DATA_DAMAGED)
        return intact or copies[0]


async def _read(copy: Copy, start: int, end: int) -> Blocks:
    blocks = copy.blocks(start, end)
    with as_api_error(SporeError):
        try:
            while block := await asyncio.to_thread(next, blocks, b""):
                yield block
        except (OSError, StoreError) as error:
            raise ApiError(f"{copy.path} cannot be read: {error}", code=Code.DATA_DAMAGED) from error
