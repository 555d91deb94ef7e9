"""Records which run wrote the files in a directory, so that another run does not take them for its own."""

import os
import time
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path

from node.saves.labels import read_record, write_record
from node.saves.private_directory import RUN_LABEL

FINGERPRINTS_MAX = 200  # 3.2 KB, which fit in a label; one file is enough to recognize a run
NO_END_NS = 2**63


@dataclass(frozen=True, slots=True)
class Provenance:
    """The run that last used a directory.

    Its files are those with the `fingerprints`. An attempt that was killed could not list its last ones, so the files
    that were modified from `began_ns` to `ended_ns` count too.
    """

    run: str
    watch: str = ""
    fingerprints: list[str] = field(default_factory=list)
    began_ns: int = 0
    ended_ns: int = 0
    deleted_ms: int = 0  # the last deletion of the name before this run; after a later one, the name is another run's
    is_released: bool = False  # the user has restored the run here, so any run may start from its files
    recorded_ns: int = field(default_factory=time.time_ns)

    @staticmethod
    def read(folder: Path, data: Path) -> Provenance | None:
        """Return a directory's record, or None if it has none or a damaged one."""
        return read_record(folder, data, RUN_LABEL, Provenance(""))

    def write(self, folder: Path, data: Path) -> None:
        write_record(folder, data, RUN_LABEL, self)

    def claims(self, path: str, status: os.stat_result) -> bool:
        """Whether a file is still as the run wrote or restored it. `path` is relative to the record's directory."""
        if self.is_released:
            return False
        return self.began_ns <= status.st_mtime_ns < self.ended_ns or fingerprint(path, status) in self.fingerprints


def fingerprint(path: str, status: os.stat_result) -> str:
    """Identify a version of a file. The inode changes with a remount, and the ctime with the agent's hard links."""
    return sha256(os.fsencode(f"{path} {status.st_size} {status.st_mtime_ns}")).hexdigest()[:12]
