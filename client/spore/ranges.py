"""Reads byte ranges of one version of an artifact, or of the files in a directory, without downloading the rest."""

from __future__ import annotations

import io
import logging
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from glob import escape
from typing import IO, NamedTuple

from spore.connection import Connection, Deadline, Location, call
from spore.download import Incoming
from spore.errors import NotFound, OldAgent, Refused
from spore.names import Named, name_of
from spore.portable.framing import batches
from spore.queries import listed
from spore.values import JsonObject

Deliver = Callable[[int, io.BytesIO], None]


class Range(NamedTuple):
    """`length` bytes at `offset` of the file `path` in the reader's directory. For a single file, `path` is empty."""

    path: str
    offset: int
    length: int


class Reader:
    """Reads the version of `name` that is the newest now, or the one whose digest begins with `version`.

    `name` may continue with a path inside a directory artifact, a watched directory or a multi-host checkpoint. An
    agent before 0.3.0 has no ranges, and neither has a live database: each file is then downloaded into a temp file.
    Use a reader from one thread at a time, and close it.
    """

    def __init__(self, name: Named | None, *, version: str | None = None, directory: Location | None = None) -> None:
        self.name, self._directory = name_of(name).rstrip("/"), directory
        self._whole: _WholeFiles | None = None
        self.facts = call(directory, lambda agent: self._open(agent, version), Deadline(None))
        self.digest: str = self.facts["digest"]
        self.size: int = self.facts["size"]
        self.type: str = self.facts["type"]  # "file", "folder" or "link"
        self._pinned = {"name": _joined(self.facts["name"], self.facts["path"]), "version": self.digest}
        if "warning" in self.facts:
            logging.getLogger("spore").warning("%s: %s", self.name, self.facts["warning"])

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._whole:
            self._whole.close()

    def _open(self, agent: Connection, version: str | None) -> JsonObject:
        try:
            facts: JsonObject = agent.ask("read", name=self.name, version=version)
            return facts
        except (OldAgent, Refused) as error:
            if error.code not in (OldAgent.code, "unsupported_file"):
                raise
            self._whole = _WholeFiles(self.name, version)
            return self._whole.open(agent, may_be_folder=isinstance(error, OldAgent))

    def files(self) -> dict[str, int]:
        """Return the sizes of the files in the directory by name, without those in its subdirectories."""
        if self._whole:
            return {path: size for path, size in self._whole.sizes.items() if path and "/" not in path}
        rows = call(self._directory, lambda agent: list(agent.rows("files", **self._pinned)), Deadline(None))
        return {row["path"]: row["size"] for row in rows[1:] if row["type"] == "file"}

    def read(self, ranges: Iterable[tuple[str, int, int]]) -> list[bytes]:
        """Return the verified bytes of each range. Sort them by path and offset, so that neighbors share a download."""
        contents: list[bytes] = []
        self.stream(ranges, lambda _, content: contents.append(content.getvalue()))
        return contents

    def stream(self, ranges: Iterable[tuple[str, int, int]], deliver: Deliver) -> None:
        """Like `read`, but call `deliver(index, content)` once for each range, in order, while later ones download."""
        wanted, done = [Range(*each) for each in ranges], 0

        def work(agent: Connection) -> None:  # after a restart of the agent, it continues with the interrupted range
            nonlocal done
            rest = wanted[done:]
            for content in self._whole.read(agent, rest) if self._whole else self._received(agent, rest):
                deliver(done, content)
                done += 1

        call(self._directory, work, Deadline(None))

    def _received(self, agent: Connection, ranges: Sequence[Range]) -> Iterator[io.BytesIO]:
        for batch in batches(ranges):
            agent.ask("read", ranges=batch, **self._pinned)
            blocks = agent.blocks()
            block = memoryview(b"")
            for each in batch:
                content = io.BytesIO()
                while left := each.length - content.tell():
                    block = block or next(blocks)
                    block = block[content.write(block[:left]) :]
                content.seek(0)
                yield content
            agent.receive()


def _joined(above: str, below: str) -> str:
    return "/".join(filter(None, (above, below)))


class _WholeFiles:
    """Serves ranges from files that `get` downloads. Only the last file is kept."""

    def __init__(self, name: str, version: str | None) -> None:
        self._name, self._version, self._digest = name, version, ""
        self.sizes: dict[str, int] = {}
        self._last: tuple[str, IO[bytes]] | None = None

    def open(self, agent: Connection, may_be_folder: bool) -> JsonObject:
        """Return what the agent's `read` would say about the name."""
        facts: JsonObject = {"name": self._name, "path": ""}
        if may_be_folder and self._list(agent):
            return {**facts, "digest": self._digest, "type": "folder", "size": 0}
        self.sizes[""] = os.fstat(self._file(agent, "").fileno()).st_size
        return {**facts, "digest": self._digest, "type": "file", "size": self.sizes[""]}

    def _list(self, agent: Connection) -> bool:
        """Find the files below the name. Return False unless it is a directory artifact, or a directory in one."""
        above = self._name
        while "/" in above and not (rows := listed(agent, escape(above))):
            above = above.rpartition("/")[0]
        row = max(rows, key=lambda each: each.get("modified_at", 0)) if "/" in above else {}
        if not row.get("folder"):
            return False
        if not row["digest"].startswith((self._version or "").lower()):
            raise OldAgent(f"the agent is too old to read files of an earlier version of {above}; upgrade it")
        self._digest, self._version, inside = row["digest"], None, f"{self._name}/"[len(above) + 1 :]
        entries = [each for each in agent.rows("contents", name=f"{above}/") if f"{each['path']}/".startswith(inside)]
        files = (each for each in entries if each["type"] == "file")
        self.sizes = {each["path"][len(inside) :]: each["size"] for each in files}
        return not inside or (bool(entries) and "" not in self.sizes)

    def read(self, agent: Connection, ranges: Sequence[Range]) -> Iterator[io.BytesIO]:
        for path, offset, length in ranges:
            file = self._file(agent, path)
            if min(offset, length) < 0 or offset + length > os.fstat(file.fileno()).st_size:
                raise Refused(f"{_joined(self._name, path)} has no range of {length} bytes at {offset}")
            file.seek(offset)
            yield io.BytesIO(file.read(length))

    def _file(self, agent: Connection, path: str) -> IO[bytes]:
        if self._last and self._last[0] == path:
            return self._last[1]
        self.close()
        incoming = Incoming(agent, _joined(self._name, path), self._version)
        self._digest = self._digest or incoming.header["digest"]
        if incoming.header["digest"] != self._digest:
            raise NotFound(f"{self._name} was replaced while it was read; open it again")
        file = tempfile.TemporaryFile(prefix="spore-")  # noqa: SIM115 - kept until `close`
        try:
            file.writelines(incoming.blocks())
            file.flush()
        except BaseException:
            file.close()
            raise
        self._last = path, file
        return file

    def close(self) -> None:
        if self._last:
            self._last[1].close()
        self._last = None
