"""Presents the shares of a multi-host checkpoint as one directory, and streams it or one of its files."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from node.agent.api import responses as r
from node.agent.api.artifacts import ReadPart, load_listing, read_part
from node.agent.api.extent_reader import Block, ExtentReader
from node.agent.api.permissions import require_access
from node.agent.api.snapshots import enclosing_names, newest_record
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from protocol import shell
from protocol.errors import Code, SporeError
from protocol.links.ranges import Extent
from protocol.links.tables import forget_oldest
from protocol.names import called, is_composite
from protocol.shares.records import is_shared
from protocol.shares.saves import Save
from protocol.streams.view import StreamView
from protocol.values import Digest, Record
from storage.archive.layout import Layout
from storage.portable.headers import Entry as Member
from storage.snapshots.archives import arrange, member_of
from storage.snapshots.entries import Entry, InvalidSnapshotError

if TYPE_CHECKING:
    from node.agent.agent import Agent
    from node.base.ipc.json_types.runs import SaveFile

INDEXES_AT_ONCE = 16
FOLDER_MODE = 0o755  # no record has the mode of a directory whose files are stored separately
CACHED_MAX = 4  # saves whose files are remembered; a resuming job reads one of them many times

ReadExtents = Callable[[Sequence[Extent]], AsyncGenerator[Block]]

_cached: dict[tuple[Digest, ...], list[SharedFile]] = {}  # by the digests of a save's indexes


class SharedFile(NamedTuple):
    """One host's entry. A file's bytes begin at `offset` in `record`, which is None if it has no content."""

    entry: Entry
    host: int
    record: Record | None
    offset: int

    @property
    def extent(self) -> Extent:
        return Extent(self.record, self.offset, self.offset + self.entry.size)


def find_save(agent: Agent, name: str, version: str = "") -> Save | None:
    """Return a name's newest whole save that is available, or the one with a version, or None. Raises ApiError."""
    view, name = agent.core.streams, called(name).rstrip("/")
    saves = [save for save in view.saves(name) if save.head] if "/" in name and not is_composite(name) else []
    saves = [save for save in saves if save.digest.hex().startswith(version.lower())]
    whole = [save for save in saves if save.is_whole]
    if saves and not whole:
        message = f"{name} is incomplete: {saves[0].lacks}; `spore get --newest` finds a whole checkpoint"
        raise ApiError(message, code=Code.CHECKPOINT_INCOMPLETE)
    if version and len({save.digest for save in whole}) > 1:
        listing = shell.command("spore", "versions", name)
        raise ApiError(f"several versions of {name} begin with {version}; see `{listing}`", EXIT_USAGE)
    return next((save for save in whole if save.head and view.is_available(save.head)), next(iter(whole), None))


def meant_save(agent: Agent, name: str, version: str = "") -> Save | None:
    """Like `find_save`, but return None if the name's newest version is a plain one."""
    record = None if version else newest_record(agent, name)
    return find_save(agent, name, version) if version or (record and is_shared(record)) else None


async def read_shared(
    agent: Agent, reader: ExtentReader, name: str, version: str, user: int, host: int, only: list[object] | None
) -> tuple[r.Get, AsyncIterator[Block]] | None:
    """Answer a `get` of a save or of one of its files. Returns None if the name means neither. Raises ApiError."""
    if (save := meant_save(agent, name, version)) is not None:
        files = await files_of(agent, save, user, host)
        facts, content = archive_of(agent.core.streams, reader.stream, save, files, only)
        if not version and (newest := agent.core.streams.saves(save.name)[0]).epoch != save.epoch:
            why = newest.lacks or "no node that is up has some of its parts"
            facts["warning"] = f"this is not the last save of {save.name}, which cannot be assembled: {why}"
        return facts, content
    if newest_record(agent, name) is None and (around := save_around(agent, name, version)) is not None:
        return await _read_file(agent, reader, *around, user, host)
    return None


async def members_of(agent: Agent, save: Save) -> list[Member]:
    return [member_of(file.entry) for _, file in sorted((await files_of(agent, save)).items())]


def save_around(agent: Agent, name: str, version: str = "") -> tuple[Save, str] | None:
    """Return the save that would contain a name, and the path inside it. Raises ApiError."""
    for above, path in enclosing_names(name):
        if agent.core.streams.snapshots(above) and (save := find_save(agent, above, version)):
            return save, path
    return None


async def all_files(agent: Agent, save: Save, user: int = 0) -> list[SharedFile]:
    """Return the entries of all hosts of a whole save, in the order of the hosts. Raises ApiError."""
    require_access(save.allows(user), save.name, "get it")
    return await read_files(partial(read_part, agent), save)


async def read_files(read: ReadPart, save: Save) -> list[SharedFile]:
    """Like `all_files`, without a check of the user."""
    key = tuple(save.indexes[host].digest for host in save.shares)
    if (files := _cached.get(key)) is None:
        turns = asyncio.Semaphore(INDEXES_AT_ONCE)
        listed = await asyncio.gather(*(_files_of_host(read, save, host, turns) for host in save.shares))
        files = _cached[key] = [file for some in listed for file in some]
        forget_oldest(_cached, CACHED_MAX)
    return files


async def _files_of_host(read: ReadPart, save: Save, host: int, turns: asyncio.Semaphore) -> list[SharedFile]:
    try:
        async with turns:
            listing, parts = await load_listing(save.records_of(host), read)
        files = []
        for entry in listing.below():
            number, offset, length = entry.extents[0] if entry.extents else (0, 0, 0)
            record = parts[number] if number else None
            if entry.size != length or offset + length > (record.size if record else 0):
                raise InvalidSnapshotError(f"{entry.path[:80]!r} is not one range of a part")
            if entry.type != "d" or not listing.folders[entry.path]:
                files.append(SharedFile(entry, host, record, offset))
    except InvalidSnapshotError as error:
        raise ApiError(f"the share of host {host} in {save.name} cannot be read: {error}", code=error.code) from error
    return files


async def files_of(agent: Agent, save: Save, user: int = 0, host: int = -1) -> dict[str, SharedFile]:
    """Return the files, symlinks and empty directories of a whole save, by path. Raises ApiError."""
    return merged(await all_files(agent, save, user), host)


def file_rows(save: Save, files: Iterable[SharedFile]) -> list[SaveFile]:
    ranks = {host: list(share.rank_numbers) for host, share in save.shares.items()}
    return [
        {
            "path": entry.path,
            "host": host,
            "ranks": ranks[host],
            "type": entry.type,
            "size": entry.size,
            "mode": entry.mode,
            "mtime_ns": entry.mtime_ns,
            "blake3": entry.text * (entry.type == "f"),
            "target": entry.text * (entry.type == "l"),
        }
        for entry, host, _, _ in files
    ]


def merged(files: Sequence[SharedFile], host: int = -1) -> dict[str, SharedFile]:
    """Merge the hosts' entries. Where they differ, a path has the file of `host`, or else that of the first host.

    Without a `host`, the other files of that path are `PATH~hostN`.
    """
    folders = {file.entry.path[:at] for file in files for at, letter in enumerate(file.entry.path) if letter == "/"}
    taken = folders | {file.entry.path for file in files}
    found: dict[str, SharedFile] = {}
    for file in sorted(files, key=lambda file: file.host != host):
        path = file.entry.path
        if path in folders and file.entry.type == "d":
            continue
        first = None if path in folders else found.setdefault(path, file)
        differs = first is None or (first.entry.type, first.entry.text) != (file.entry.type, file.entry.text)
        if differs and (first is None or host < 0):
            path += f"~host{file.host}"
            while path in taken:
                path += "~"
            found[path] = file._replace(entry=file.entry._replace(path=path))
    return found


def archive_of(
    view: StreamView, reader: ReadExtents, save: Save, files: dict[str, SharedFile], only: Iterable[object] | None
) -> tuple[r.Get, AsyncIterator[Block]]:
    """Return the metadata and the tar archive of a save, or of `only` some of its paths. Raises ApiError."""
    if only is not None:
        files = {str(path): _file_in(save, files, str(path)) for path in only}
    facts, blocks = directory_of(reader, save.name, save.digest.hex(), files)
    if apart := [path for path, file in files.items() if path.rstrip("~").endswith(f"~host{file.host}")]:
        facts["warning"] = f"the hosts of {save.name} wrote different files under one name; see {min(apart)}"
    _require_reachable(view, save, files.values())
    return facts, blocks


def directory_of(
    reader: ReadExtents, name: str, digest: str, files: dict[str, SharedFile]
) -> tuple[r.Get, AsyncIterator[Block]]:
    """Return the metadata and the tar archive of a directory whose files are stored separately. Raises ApiError."""
    with as_api_error(SporeError):
        entries, layout = arrange((file.entry for file in files.values()), FOLDER_MODE)
    facts: r.Get = {
        "name": name,
        "digest": digest,
        "size": layout.size,
        "blake3": "",  # no node has ever read the whole; every chunk is verified instead
        "mode": FOLDER_MODE,
        "folder": True,
    }
    return facts, _archive(reader, layout, [files[entry.path] for entry in entries])


async def _read_file(
    agent: Agent, reader: ExtentReader, save: Save, path: str, user: int, host: int = -1
) -> tuple[r.Get, AsyncIterator[Block]]:
    """Return the metadata and the content of one file of a save. Raises ApiError."""
    files = await files_of(agent, save, user, host)
    file = _file_in(save, files if path in files and files[path].entry.type == "f" else {}, path)
    _require_reachable(agent.core.streams, save, [file])
    facts: r.Get = {
        "name": f"{save.name}/{path}",
        "digest": save.digest.hex(),
        "size": file.entry.size,
        "blake3": file.entry.text,
        "mode": file.entry.mode & 0o777,
        "folder": False,
    }
    return facts, reader.stream([file.extent])


def _file_in(save: Save, files: dict[str, SharedFile], path: str) -> SharedFile:
    if path not in files:
        listing = shell.command("spore", "ls", f"{save.name}/")
        raise ApiError(f"{save.name} has no file {path}; `{listing}` lists it", code=Code.NOT_FOUND)
    return files[path]


def _require_reachable(view: StreamView, save: Save, files: Iterable[SharedFile]) -> None:
    for file in files:
        if file.record and not (view.is_reachable(file.record.digest) or view.backlog.is_backed_up(file.record)):
            listing = shell.command("spore", "where", save.name)
            message = f"no node that is up has {file.entry.path} of {save.name}; see `{listing}`"
            raise ApiError(message, code=Code.HOLDERS_DOWN)


async def _archive(reader: ReadExtents, layout: Layout, files: Sequence[SharedFile]) -> AsyncIterator[Block]:
    """Yield the files' contents with the archive's bytes around them."""
    block = memoryview(b"")
    async with aclosing(reader([file.extent for file in files if file.record])) as blocks:
        for at, file in enumerate(files):
            yield layout.before(at)
            left = file.entry.size
            while left:
                block = block or memoryview(await anext(blocks))
                piece, block = block[:left], block[left:]
                left -= len(piece)
                yield piece
            if padding := layout.after(at):
                yield padding
    yield layout.end
