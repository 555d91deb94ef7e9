"""A read-only fsspec file system, so that pandas, pyarrow or torch.distributed.checkpoint can open `spore://<name>`.

Artifact names are paths, kinds are the top-level directories, and a directory artifact, a watched directory or a
multi-host checkpoint can be listed and read by file.
"""

from __future__ import annotations

import errno
import io
import os
from contextlib import suppress
from glob import escape
from typing import IO, Any

from fsspec import AbstractFileSystem

from spore.connection import Connection, Location, call
from spore.errors import NotFound
from spore.local_socket import BLOCK_BYTES
from spore.queries import listed
from spore.ranges import Reader
from spore.values import JsonObject

AHEAD_BYTES_MIN = 32 << 10  # a header and what follows it usually take one request
FETCH_BYTES_MAX = 32 << 20  # an open file keeps this much in memory; enough to keep several holders busy


class SporeFileSystem(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """Reads through the agent at `directory`. An open file downloads and verifies the ranges that are read."""

    protocol = "spore"

    def __init__(self, directory: Location | None = None, **options: Any) -> None:
        super().__init__(**options)
        self.directory = directory

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        stripped = super()._strip_protocol(path)
        return stripped.lstrip("/") if isinstance(stripped, str) else stripped

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        path = self._strip_protocol(path)
        found = call(self.directory, lambda agent: _known(agent, path))
        above = f"{path}/" if path else ""
        names = sorted({above + name[len(above) :].partition("/")[0] for name in found if name.startswith(above)})
        if path and not names and path not in found:
            raise _missing(path)
        is_file = not names and path in found and found[path]["type"] != "directory"
        rows = [found.get(name) or _folder(name) for name in ([path] if is_file else names)]
        return rows if detail else [row["name"] for row in rows]

    def info(self, path: str, **_: Any) -> JsonObject:
        path = self._strip_protocol(path)
        found = call(self.directory, lambda agent: _known(agent, path)) if path else {}
        if path and path not in found and not any(name.startswith(f"{path}/") for name in found):
            raise _missing(path)
        return found.get(path) or _folder(path)

    def _open(self, path: str, mode: str = "rb", **_: Any) -> IO[bytes]:
        if mode != "rb":
            self._refuse(path)

        try:
            reader = Reader(path, directory=self.directory)
        except NotFound:
            raise _missing(path) from None
        if reader.type != "file":
            code = errno.EISDIR if reader.type == "folder" else errno.ELOOP
            raise OSError(code, os.strerror(code), path)
        file = io.BufferedReader(RangeFile(reader))
        file.size = reader.size  # type: ignore[attr-defined]  # as fsspec's own files have it
        return file

    def _refuse(self, path: str, *_: Any, **__: Any) -> None:
        raise OSError(errno.EROFS, "spore:// is read-only; write with spore.put()", path)

    mkdir = makedirs = rmdir = rm_file = _rm = cp_file = _refuse


class RangeFile(io.RawIOBase):
    """One version of a file. It reads further ahead the longer it is read in sequence."""

    def __init__(self, reader: Reader) -> None:
        self._reader, self.name = reader, reader.name
        self._position = self._start = self._sequence_bytes = 0
        self._held = memoryview(b"")  # the bytes from `_start` on

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        position = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._reader.size}[whence]
        if position < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), self.name)
        self._position = position
        return position

    def readall(self) -> bytes:
        content = self._download(self._position, self._reader.size) if self._position < self._reader.size else b""
        self._position += len(content)
        return content

    def readinto(self, buffer: Any) -> int:
        view, position = memoryview(buffer).cast("B"), self._position
        if position >= self._reader.size or not view:
            return 0
        if not self._start <= position < self._start + len(self._held):
            is_next = position == self._start + len(self._held)
            self._sequence_bytes = self._sequence_bytes + len(self._held) if is_next else 0
            end = position + min(FETCH_BYTES_MAX, max(len(view), self._sequence_bytes) + AHEAD_BYTES_MIN)
            end += -end % BLOCK_BYTES if self._sequence_bytes >= BLOCK_BYTES else 0  # the agent verifies whole MiB
            self._held, self._start = memoryview(self._download(position, min(end, self._reader.size))), position
        piece = self._held[position - self._start :][: len(view)]
        view[: len(piece)] = piece
        self._position += len(piece)
        return len(piece)

    def _download(self, start: int, end: int) -> bytes:
        try:
            return self._reader.read([("", start, end - start)])[0]
        except NotFound:
            raise OSError(errno.ESTALE, "this version was deleted while it was open", self.name) from None

    def close(self) -> None:
        self._held = memoryview(b"")
        self._reader.close()
        super().close()


def _known(agent: Connection, path: str) -> dict[str, JsonObject]:
    """Return the fsspec entries at and below a path, including the files of a directory artifact that contains it."""
    rows = [*listed(agent, escape(path)), *listed(agent, f"{escape(path)}/*")] if path else listed(agent, None)
    found = {row["name"]: _folder(row["name"]) if row["folder"] else _file(row["name"], row) for row in rows}
    around = path if any(row["name"] == path and row["folder"] for row in rows) else ""
    above = path
    while path not in found and not around and "/" in (above := above.rpartition("/")[0]):
        around = above if any(row["folder"] for row in listed(agent, escape(above))) else ""
    with suppress(NotFound):  # it was just deleted, or lacks the path
        for name, entry in _entries(agent, around, path) if around else ():
            found.setdefault(name, _folder(name) if entry["type"] == "folder" else _file(name, entry))
    return found


def _entries(agent: Connection, artifact: str, path: str) -> list[tuple[str, JsonObject]]:
    """List a path in a directory artifact and its children."""
    itself, *children = agent.rows("files", name=f"{path}/" if path == artifact else path)
    return [(path, itself), *((f"{path}/{row['path']}", {**row, "digest": itself["digest"]}) for row in children)]


def _file(name: str, row: JsonObject) -> JsonObject:
    # fsspec caches detect a new version by these keys.
    version: JsonObject = {key: row[key] for key in ("digest", "modified_at") if key in row}
    return {"name": name, "size": row["size"], "type": row.get("type", "file"), **version}


def _folder(name: str) -> JsonObject:
    return {"name": name, "size": 0, "type": "directory"}


def _missing(path: str) -> FileNotFoundError:
    return FileNotFoundError(errno.ENOENT, "there is no such artifact; `spore ls` lists the artifacts", path)
