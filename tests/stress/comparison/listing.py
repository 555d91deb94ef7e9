"""Reads directories as the user's programs do: files by bytes, databases by rows, and logs through one descriptor."""

import os
import re
import sqlite3
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from pathlib import Path

from blake3 import blake3

from tests.stress.comparison.layout import KINDS, REPLICAS, Shape
from tests.stress.comparison.programs import SIDECARS

Listing = dict[str, str]  # a description of the content at each path
_REPLICA_PREFIX = re.compile(rf"^{REPLICAS}/[^/]+/")


def describe_bytes(content: bytes) -> str:
    return f"{len(content)} bytes ({blake3(content).hexdigest(6)})"


def describe_rows(file: Path, is_original: bool) -> str:
    """Read an idle original without any trace, because a connection would prompt the agent to examine it again."""
    is_idle = is_original and not Path(f"{file}-wal").exists()
    uri = f"{file.as_uri()}?{'mode=ro&immutable=1' if is_idle else 'mode=rw'}"
    try:
        with closing(sqlite3.connect(uri, uri=True, timeout=1)) as database:
            rows = [b"%d %b" % row for row in database.execute("SELECT id, moves FROM games ORDER BY id")]
    except sqlite3.Error as error:
        return f"an unreadable database ({error})"
    return f"{len(rows)} rows ({blake3(b''.join(rows)).hexdigest(6)})"


def _paths_below(root: Path) -> Iterator[str]:
    """Yield all files outside `.spore`, and the empty directories that a program would take for an artifact."""
    for parent, directories, names in os.walk(root):
        relative = Path(parent).relative_to(root)
        if not relative.parts and ".spore" in directories:
            directories.remove(".spore")
        kind = KINDS.get(relative.parts[0]) if len(relative.parts) > 1 else None
        if kind and kind.is_archive and not directories and not names:
            yield f"{relative}/"
        sidecars = {f"{name}{suffix}" for name in names for suffix in SIDECARS}
        yield from (str(relative / name) for name in names if name not in sidecars)


def is_within(path: str, item: str) -> bool:
    return path == item or path.startswith(f"{item}/")


def read_listing(root: Path, originals: Collection[str], only: str = "") -> Listing:
    """Describe a directory, or `only` one item. A per-node replica is listed under the path of its original."""
    listing: Listing = {}
    for actual in sorted(_paths_below(root)):
        path = _REPLICA_PREFIX.sub("", actual)
        if only and not is_within(path, only):
            continue
        if path in listing:
            path = actual  # a second copy is an extra file
        if actual.endswith("/"):
            listing[path] = "an empty directory"
        elif actual.endswith(Shape.DATABASE.value):
            listing[path] = describe_rows(root / actual, actual in originals)
        else:
            with suppress(FileNotFoundError):
                listing[path] = describe_bytes((root / actual).read_bytes())
    return listing


def local_path(root: Path, path: str) -> str:
    """Return where a site has an item, which differs from `path` for a per-node replica."""
    return next((str(found.relative_to(root)) for found in root.glob(f"{REPLICAS}/*/{path}")), path)


class Follower:
    """Opens a log once and reads each byte once, as `tail -f` does."""

    def __init__(self, file: Path, first_line: bytes) -> None:
        self._file = file
        self._first_line = first_line  # distinguishes the log from an earlier one at its path
        self._descriptor: int | None = None
        self.content = b""

    def read(self) -> None:
        if self._descriptor is None:
            try:
                self._descriptor = os.open(self._file, os.O_RDONLY)
            except FileNotFoundError:
                return
            if os.pread(self._descriptor, len(self._first_line), 0) != self._first_line:
                self.close()
                return
        while block := os.read(self._descriptor, 1 << 24):
            self.content += block

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
