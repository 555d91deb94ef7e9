"""A read-only fsspec file system, so that pandas, pyarrow or torch.distributed.checkpoint can open `spore://<name>`.

Artifact names are paths, kinds are the top-level directories, and directory artifacts can be listed and read by file.
"""

from __future__ import annotations

import errno
import os
import tempfile
from contextlib import suppress
from glob import escape
from typing import IO, Any

from fsspec import AbstractFileSystem

from spore.connection import Connection, Deadline, Location, call
from spore.download import Incoming
from spore.errors import NotFound
from spore.queries import listed
from spore.values import JsonObject


class SporeFileSystem(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """Reads through the agent at `directory`. Opening a file downloads and verifies all of it into a temp file."""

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

        def work(agent: Connection) -> None:
            incoming = Incoming(agent, path)
            if incoming.header.get("folder"):
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
            file.seek(0)
            file.truncate()
            file.writelines(incoming.blocks())
            file.seek(0)
            file.size = incoming.header["size"]  # type: ignore[attr-defined]  # as fsspec's own files have it

        file = tempfile.TemporaryFile(prefix="spore-")  # noqa: SIM115 - its user closes it
        try:
            call(self.directory, work, Deadline(None))
        except BaseException as error:
            file.close()
            if isinstance(error, NotFound):
                raise _missing(path) from None
            raise
        return file

    def _refuse(self, path: str, *_: Any, **__: Any) -> None:
        raise OSError(errno.EROFS, "spore:// is read-only; write with spore.put()", path)

    mkdir = makedirs = rmdir = rm_file = _rm = cp_file = _refuse


def _known(agent: Connection, path: str) -> dict[str, JsonObject]:
    """Return the fsspec entries at and below a path, including the files of a directory artifact that contains it."""
    rows = [*listed(agent, escape(path)), *listed(agent, f"{escape(path)}/*")] if path else listed(agent, None)
    found = {row["name"]: _folder(row["name"]) if row.get("folder") else _file(row["name"], row) for row in rows}
    around = path if any(row["name"] == path and row.get("folder") for row in rows) else ""
    above = path
    while not rows and not around and "/" in (above := above.rpartition("/")[0]):
        around = above if any(row.get("folder") for row in listed(agent, escape(above))) else ""
    with suppress(NotFound):  # it was just deleted
        for entry in agent.rows("contents", name=f"{around}/") if around else ():
            name = f"{around}/{entry['path']}"
            found[name] = _folder(name) if entry["type"] == "folder" else _file(name, entry)
    return found


def _file(name: str, row: JsonObject) -> JsonObject:
    # fsspec caches detect a new version by these keys.
    version: JsonObject = {key: row[key] for key in ("digest", "modified_at") if key in row}
    return {"name": name, "size": row["size"], "type": row.get("type", "file"), **version}


def _folder(name: str) -> JsonObject:
    return {"name": name, "size": 0, "type": "directory"}


def _missing(path: str) -> FileNotFoundError:
    return FileNotFoundError(errno.ENOENT, "there is no such artifact; `spore ls` lists the artifacts", path)
