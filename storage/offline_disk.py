"""Reads the WAL, manifest and content from the data directory of a stopped or lost node.

The WAL and the manifest are copied first, because recovery writes to them and the disk may be mounted read-only. A part
that is unreadable is reported in `troubles`, and the other parts are still used.
"""

# ruff: noqa: S608 - statements are put together from this package's own column lists

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from protocol.clock import stamp_ms
from protocol.composites import RETIRED
from protocol.effects import Entry, Inline
from protocol.holds import HELD
from protocol.names import INDEX_KIND, OWN_FOLDER, PART_KIND, is_composite, is_folder
from protocol.values import Place, Record
from storage.archive.tree import read_tree
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.trees import layout_of
from storage.files import FileLayer
from storage.manifest.lookups import ManifestReader
from storage.manifest.migrations import SchemaTooNewError, migrate
from storage.manifest.rows import RECORD_COLUMNS, record_of
from storage.wal.entries import EntryUnreadableError, decode_entry
from storage.wal.log import Wal

MANIFEST = "manifest.db"
NEWEST = "-wal"  # the suffix of SQLite's log, which has the latest commits

# Skips records without content, and deleted versions, whose tombstones no other node may have. The newest version of
# each name comes first, so that older versions can be compared with it.
_HELD = f"""SELECT {RECORD_COLUMNS} FROM records AS held
    WHERE state = 0 AND digest <> zeroblob(32) AND digest IN (SELECT digest FROM places)
    AND NOT EXISTS (SELECT 1 FROM records WHERE name = held.name AND state = 1 AND hlc > held.hlc)
    ORDER BY row_number() OVER (PARTITION BY name ORDER BY hlc DESC, origin DESC), name"""
_BELOW = f"SELECT {RECORD_COLUMNS} FROM records WHERE name > ? AND name < ? AND state = 0"


class OfflineDisk:
    """A node's data directory and root, which no agent may be using. The caller must `close` it."""

    def __init__(self, folder: Path, root: Path, scratch: Path) -> None:
        """`scratch` is an empty directory for the copies. Raises OSError if the WAL cannot be read."""
        self.troubles: list[str] = []
        self._folder, self._root = folder, root
        self._log = {entry.record.key: entry for entry in self._entries(scratch)}
        self._logged = {entry.record.digest: entry for entry in self._log.values()}  # for inherited parts
        self._manifest = self._opened(scratch)

    def close(self) -> None:
        if self._manifest is not None:
            self._manifest.close()

    def unreplicated(self) -> list[Record]:
        """Return the records that the node had ingested but not replicated, newest first. See also `streams`."""
        records = (entry.record for entry in self._log.values() if not is_composite(entry.record.name))
        return sorted(records, key=lambda record: record.order, reverse=True)

    def held(self) -> Iterator[Record]:
        """Yield the records of stored content that is not pending in the WAL, including old versions and replicas."""
        if self._manifest is None:
            return
        try:
            for row in self._manifest.execute(_HELD):
                record = record_of(row)
                if record.key not in self._log and not is_composite(record.name):
                    yield record
        except sqlite3.Error as error:
            self._damaged(error)

    def streams(self) -> list[Record]:
        """Return all parts, indexes, retirements and holds that the node knew, even without their content."""
        known = {key: entry.record for key, entry in self._log.items() if is_composite(entry.record.name)}
        if self._manifest is None:
            return list(known.values())
        with suppress(sqlite3.Error):  # `held` reports the error
            for kind in (PART_KIND, INDEX_KIND, RETIRED, HELD):
                rows = self._manifest.execute(_BELOW, (f"{kind}/", f"{kind}0"))
                known |= {record.key: record for record in map(record_of, rows)}
        return list(known.values())

    def has_content(self, record: Record) -> bool:
        return next(self._contents(record), None) is not None

    def heard_ms(self) -> int:
        """Return the time of the node's last manifest write, or 0. The node knew of deletions up to that time."""
        with suppress(sqlite3.Error):  # `held` reports the error
            return (
                stamp_ms(int(ManifestReader(self._manifest).fact("last_hlc") or 0)) if self._manifest is not None else 0
            )
        return 0

    def contents(self, record: Record) -> Iterator[Path | bytes | FolderBlob]:
        """Yield the possible sources of a record's content, most likely first. Unreadable directories are skipped."""
        for content in self._contents(record):
            if isinstance(content, bytes) or not is_folder(record.name):
                yield content
            else:
                with suppress(OSError):
                    tree = read_tree(content)
                    layout = layout_of(self._root / OWN_FOLDER / "folders" / f"{record.digest.hex()}.json", tree)
                    nowhere = Place(str(content), record.digest, 0, 0, 0, 0)
                    yield FolderBlob(nowhere, content, tree, layout, lambda place, why: None)

    def _contents(self, record: Record) -> Iterator[Path | bytes]:
        entry = self._log.get(record.key) or (self._logged.get(record.digest) if is_composite(record.name) else None)
        if entry is not None:
            yield entry.source.content if isinstance(entry.source, Inline) else self._root / entry.source.place.path
        with suppress(sqlite3.Error):  # `held` reports the error
            places = ManifestReader(self._manifest).places(record.digest) if self._manifest is not None else ()
            yield from (self._root / place.path for place in sorted(places, key=lambda place: not place.private))

    def _entries(self, scratch: Path) -> list[Entry]:
        shutil.copytree(self._folder / "wal", scratch / "wal")
        entries = []
        with closing(Wal.open(scratch / "wal", FileLayer())) as wal:
            for _, payload in wal.live():
                with suppress(EntryUnreadableError):  # counted below, together with corrupt entries
                    entries.append(decode_entry(payload))
            unreadable = wal.usage().live_entries - len(entries)
        if unreadable:
            self.troubles.append(
                f"{unreadable} entries of its log cannot be read; use `spore put` for the missing files in {self._root}"
            )
        return entries

    def _opened(self, scratch: Path) -> sqlite3.Connection | None:
        if not (self._folder / MANIFEST).exists():
            return None
        try:
            for name in (MANIFEST, MANIFEST + NEWEST):
                if (self._folder / name).exists():
                    shutil.copyfile(self._folder / name, scratch / name)
            connection = sqlite3.connect(scratch / MANIFEST, isolation_level=None)
            migrate(connection)
        except SchemaTooNewError as error:
            self.troubles.append(f"{error}; until then only the node's unreplicated artifacts are recovered")
        except OSError as error:
            self.troubles.append(f"its manifest cannot be copied to {scratch} ({error.strerror}); set TMPDIR")
        except sqlite3.Error as error:
            self._damaged(error)
        else:
            return connection
        return None

    def _damaged(self, problem: sqlite3.Error) -> None:
        self.troubles.append(
            f"its manifest is damaged ({problem}), so recovery is incomplete; run `spore verify --rebuild --dir "
            f"{self._folder}` and start an agent there to recover the rest"
        )
