"""Reads the WAL and the manifest in the data directory of a stopped or lost node.

Both are copied first, because recovery writes to them and the disk may be mounted read-only. A part that is unreadable
is reported in `troubles`, and the other parts are still used.
"""

import shutil
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from protocol.effects import Entry
from storage.files import FileLayer
from storage.manifest.migrations import SchemaTooNewError
from storage.manifest.salvage import Salvaged, salvage
from storage.wal.entries import EntryUnreadableError, decode_entry
from storage.wal.log import Wal


@dataclass(slots=True)
class OfflineDisk:
    entries: list[Entry] = field(default_factory=list)  # ingested but not replicated
    manifest: Salvaged = field(default_factory=Salvaged)
    troubles: list[str] = field(default_factory=list)

    def read(self, folder: Path) -> None:
        """Read a data directory, which no agent may be using. Raises OSError if the WAL cannot be read."""
        self._read_log(folder / "wal")
        try:
            self.manifest = salvage(folder / "manifest.db")
        except FileNotFoundError:
            pass
        except SchemaTooNewError as error:
            self.troubles.append(f"{error}; until then recovery may be incomplete")
        except OSError as error:
            self.troubles.append(f"its manifest cannot be copied ({error.strerror}); check the disk, or set TMPDIR")

    def _read_log(self, folder: Path) -> None:
        with TemporaryDirectory(prefix="spore-adopt-") as scratch:
            copy = shutil.copytree(folder, Path(scratch, "wal"), copy_function=shutil.copyfile)
            copy.chmod(0o700)
            with closing(Wal.open(copy, FileLayer())) as wal:
                for _, payload in wal.live():
                    with suppress(EntryUnreadableError):  # counted below, together with corrupt entries
                        self.entries.append(decode_entry(payload))
                unreadable = wal.usage().live_entries - len(self.entries)
        if unreadable:
            self.troubles.append(
                f"{unreadable} entries of its log cannot be read; use `spore put` for the missing files"
            )
