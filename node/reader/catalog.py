"""The format of `.spore/catalog/`, in which a root describes its content. docs/internals/formats.md specifies it.

A *journal* mirrors some rows of one node's manifest, and is stored twice. Each line has a checksum and a serial number.
The highest number decides about a row, so the intact lines of both copies can be read in any order.
"""

import json
import os
import re
import zlib
from array import array
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from node.reader.backups.ssh_index import note, noted
from protocol.names import OWN_FOLDER
from protocol.values import NO_DIGEST, Digest, Hlc, Record, RecordKey
from protocol.wire.fields import WireError
from protocol.wire.rows import pack_record, unpack_record

CATALOG = f"{OWN_FOLDER}/catalog"
COPIES = (".a", ".b")
FORMAT = 1
LINE_BYTES_MAX = 64 << 10  # a record with the longest name and metadata has 20 KiB if every byte is escaped
_FILE_NAME = re.compile(r"(.+\+[0-9a-f]{16})\.[ab]")
_MALFORMED = (ValueError, TypeError, KeyError, OverflowError, RecursionError, WireError)


def record_entry(record: Record) -> str:
    return f"record {note(record)}"


def dropped_entry(key: RecordKey) -> str:
    return f"dropped {json.dumps(key)}"


def file_entry(path: str, digest: Digest = NO_DIGEST) -> str:
    """State the content at a path below the root. `NO_DIGEST` means that the path no longer has any."""
    return f'file [{json.dumps(path)}, "{digest.hex()}"]'  # encoding a list takes several times as long


def leaving_entry(path: str) -> str:
    return f"leaving {json.dumps(path)}"


def writer_entry(cluster: str, last_hlc: Hlc) -> str:
    """Return the entry that ends every append."""
    return f"writer {json.dumps([FORMAT, cluster, last_hlc])}"


def encode_line(serial: int, entry: str) -> bytes:
    text = f"{serial} {entry}".encode()
    return b"%08x %b\n" % (zlib.crc32(text), text)


@dataclass(slots=True)
class Journal:
    """The result of the lines that were applied so far."""

    cluster: str = ""
    last_hlc: Hlc = 0  # the writer's manifest had it at the last append
    records: dict[RecordKey, Record] = field(default_factory=dict)
    files: dict[str, Digest] = field(default_factory=dict)  # by path below the root
    serials: dict[RecordKey | str, int] = field(default_factory=dict)  # also of dropped records and forgotten paths
    leaving: dict[str, int] = field(default_factory=dict)  # the serial of each path's last announced removal
    only: bytes = b""  # lines without this text are checked, but not applied
    _valid_at: list[array[int]] = field(default_factory=list)  # for each copy, the offsets of its valid lines
    _invalid_at: set[int] = field(default_factory=set)  # in any copy

    @property
    def has_lost_lines(self) -> bool:
        return bool(self._invalid_at.difference(*self._valid_at))

    def apply(self, lines: Iterable[bytes]) -> bool:
        """Apply the valid lines. Return whether all were valid, apart from a last one that was cut off."""
        is_intact = True
        offset = 0
        self._valid_at.append(array("Q"))
        for line in lines:
            try:
                self._apply(line.rstrip(b"\r\n"))
                self._valid_at[-1].append(offset)
            except _MALFORMED:
                if line.endswith(b"\n"):
                    is_intact = False
                    self._invalid_at.add(offset)
            offset += len(line)
        return is_intact

    def _apply(self, line: bytes) -> None:
        checksum, text = line.split(b" ", 1)
        if int(checksum, 16) != zlib.crc32(text):
            raise ValueError("wrong checksum")
        if self.only not in text:
            return
        number, kind, value = text.decode().split(" ", 2)
        serial = int(number)
        if kind == "record":
            record = noted(value)
            if record is None:
                raise ValueError("malformed record")
            self._set(self.records, record.key, unpack_record(pack_record(record)), serial)
        elif kind == "dropped":
            self._set(self.records, RecordKey(*json.loads(value)), None, serial)
        elif kind == "file":
            path, stated = json.loads(value)
            digest = bytes.fromhex(stated)
            self._set(self.files, str(path), None if digest == NO_DIGEST else digest, serial)
        elif kind == "leaving":
            path = str(json.loads(value))
            self.leaving[path] = max(serial, self.leaving.get(path, 0))
        elif kind == "writer":
            _, self.cluster, last_hlc = json.loads(value)[:3]
            self.last_hlc = max(self.last_hlc, int(last_hlc))

    def apply_removals(self, later: Journal, root: Path) -> None:
        """Forget what the writer's next journal has removed or replaced. Both exist until that one is whole."""
        for path in [path for path in self.files if path in later.serials]:
            if path in later.files or not os.path.lexists(root / path):
                del self.files[path]
        kept = {NO_DIGEST, *self.files.values()}
        for key, record in list(self.records.items()):
            if key in later.serials and key not in later.records and record.digest not in kept:
                del self.records[key]

    def _set(self, table: dict[Any, Any], key: RecordKey | str, value: object, serial: int) -> None:
        if serial < self.serials.get(key, 0):
            return
        self.serials[key] = serial
        if value is None:
            table.pop(key, None)
        else:
            table[key] = value


def journal_names(root: Path) -> list[str]:
    """Return the names of a root's journals, which are `NODE+ID`. Raises OSError."""
    with suppress(FileNotFoundError):
        matches = map(_FILE_NAME.fullmatch, os.listdir(root / CATALOG))
        return sorted({match[1] for match in matches if match})
    return []


def copies_of(root: Path, name: str) -> list[Path]:
    return [root / CATALOG / f"{name}{suffix}" for suffix in COPIES]


def read_journal(root: Path, name: str, only_end: bool = False, only: bytes = b"") -> tuple[Journal, list[Path]]:
    """Return a journal, and its copies that are damaged or missing. `only_end` suffices for `last_hlc`."""
    journal = Journal(only=only)
    damaged = []
    for path in copies_of(root, name):
        is_intact = False
        with suppress(OSError), path.open("rb") as file:
            if only_end:
                file.seek(max(0, file.seek(0, os.SEEK_END) - LINE_BYTES_MAX))
            is_intact = journal.apply(iter(partial(file.readline, LINE_BYTES_MAX), b""))
        if not is_intact:
            damaged.append(path)
    return journal, damaged
