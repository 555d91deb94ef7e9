"""Remembers how far a restore has copied each part into a file of several extents, so that a later one can continue.

A mark is a small file, named by the file's path and content and by the part. It has the offset in the part below which
everything is written. Marks are not synced, because the finished file is checked against its hash.
"""

import os
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress

from blake3 import blake3

from storage.portable.descriptors import open_descriptor
from storage.snapshots.entries import Entry
from storage.snapshots.index import Part

OFFSET_BYTES = 8
FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


class Marks:
    """The marks in one directory. Threads may write those of different parts at once."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._earlier: dict[str, dict[str, int]] = {}  # by the file's path and the part's digest

    def load(self, entries: Iterable[Entry], top: str) -> set[str]:
        """Read an earlier attempt's marks for the entries below `top`. Return the paths of those marks and files."""
        names: dict[str, list[str]] = defaultdict(list)
        with suppress(OSError):
            for name in os.listdir(self._folder):
                names[name.partition("-")[0]].append(name)
        used = set()
        for entry in entries:
            found = names.get(_prefix(entry), [])
            path = f"{top}/{entry.path}"
            if found and os.path.isfile(path):
                self._earlier[entry.path] = {name.partition("-")[2]: self._read(name) for name in found}
                used |= {path, *(f"{self._folder}/{name}" for name in found)}
        return used

    def _read(self, name: str) -> int:
        with suppress(OSError), open_descriptor(f"{self._folder}/{name}", FLAGS) as fd:
            return int.from_bytes(os.pread(fd, OFFSET_BYTES, 0))
        return 0

    def earlier(self, entry: Entry, part: Part) -> int:
        """Return the offset in a part below which an earlier attempt has written a file's extents."""
        offsets = self._earlier.get(entry.path)
        return offsets.get(part.digest.hex(), 0) if offsets else 0

    def forget(self, entry: Entry) -> bool:
        """Stop trusting the earlier attempt's work on a file. Returns whether there was any."""
        return self._earlier.pop(entry.path, None) is not None

    def write(self, entry: Entry, part: Part, offset: int) -> None:
        """Raises OSError."""
        path = f"{self._folder}/{_prefix(entry)}-{part.digest.hex()}"
        with open_descriptor(path, FLAGS | os.O_CREAT) as fd:
            os.write(fd, offset.to_bytes(OFFSET_BYTES))


def _prefix(entry: Entry) -> str:
    return blake3(os.fsencode(entry.text + entry.path)).hexdigest(16)
