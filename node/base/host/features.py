"""The optional features of the kernel, Python and the file system, each with its probe, its fallback and the cost.

Where an operation reports that it is unsupported, its caller tries it and falls back, because the answer can differ
for each file. Where a missing feature gives a wrong answer instead of an error, the caller asks the probe.
`spore doctor` runs all probes, and docs/reference/optional-features.md is generated from `FEATURES`.
"""

import os
import tempfile
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from node.base.host import inotify
from node.base.host.process_status import keeps_exit_status, shows_signals
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import TICK_NS, hides_writes, tick_of
from storage.files import FileLayer, opened
from storage.mounts import may_be_remote
from storage.portable.file_locks import try_lock
from storage.portable.file_systems import is_synced_as_a_whole

_FILES = FileLayer()


@dataclass(frozen=True, slots=True)
class Scratch:
    """Two temporary files for the probes. `source` has content and is open for reading, and `target` for writing."""

    source: Path
    source_fd: int
    target: Path
    target_fd: int


@dataclass(frozen=True, slots=True)
class Feature:
    """`probe` returns False or raises OSError if the feature is missing."""

    name: str
    missing_on: str
    probe: Callable[[Scratch], object]
    fallback: str
    cost: str


def _reports_writes(scratch: Scratch) -> bool:
    with closing(inotify.Inotify()) as events:
        events.add_watch(str(scratch.target.parent), inotify.IN_MODIFY)
        os.write(scratch.target_fd, b"x")
        return events.read(1) != []


def _keeps_modes_and_times(scratch: Scratch) -> bool:
    os.chmod(scratch.target, 0o640)
    os.utime(scratch.target, (10**9, 10**9))
    status = os.stat(scratch.target)
    return (status.st_mode & 0o777, status.st_mtime) == (0o640, 10**9)


FEATURES = (
    Feature(
        "exit statuses of reaped processes",
        "Linux before 6.15, gVisor",
        lambda _: keeps_exit_status(),
        "a save without an end mark is in doubt if its writer exits as the file closes",
        "a crash may set a whole save aside as `NAME~incomplete`; without a crash, a cut-off one may count",
    ),
    Feature(
        "signal details in /proc",
        "gVisor",
        lambda _: shows_signals(),
        "SIGUSR1 goes to the command itself, and a file that closes just before a kill counts as cut off",
        "a launcher must forward SIGUSR1, and a run may continue from the save before",
    ),
    Feature(
        "inotify",
        "hosts that have used up `fs.inotify.max_user_instances`",
        _reports_writes,
        "spore polls directories and the command's open files",
        "saves are found seconds later, and spore cannot check that the command read its checkpoint",
    ),
    Feature(
        "a local file system",
        "NFS, SMB, FUSE, and every unknown type",
        lambda scratch: not may_be_remote(scratch.source),
        "spore polls for other hosts' writes; a known network type cannot hold the data directory",
        "more scans, and another host's database is copied only between its commits",
    ),
    Feature(
        "file leases",
        "NFS, SMB, FUSE, gVisor, other users' files",
        lambda scratch: writer_of(scratch.source_fd) is OpenState.NONE,
        "spore waits until a file has stopped changing",
        "saves are stored seconds later",
    ),
    Feature(
        "sub-second file times",
        "MooseFS, sshfs, FAT",
        lambda scratch: tick_of(os.fstat(scratch.source_fd).st_ctime_ns) == TICK_NS,
        "a file that was read within 2 s of its last write is read again",
        "more reads",
    ),
    Feature(
        "file times for mapped writes",
        "tmpfs",
        lambda scratch: not hides_writes(scratch.source_fd),
        "spore compares contents",
        "`spore safe` takes longer",
    ),
    Feature(
        "settable modes and times",
        "SMB, exFAT, Windows drives in WSL2",
        _keeps_modes_and_times,
        "a restore writes only the contents; the data directory needs modes",
        "restored files have the mount's modes and new times",
    ),
    Feature(
        "hard links",
        "exFAT, bucket mounts",
        lambda scratch: os.link(scratch.source, f"{scratch.source}.link"),
        "spore copies or renames files",
        "more disk space and writes",
    ),
    Feature(
        "reflinks",
        "most file systems other than XFS and Btrfs",
        lambda scratch: _FILES.reflink(scratch.source_fd, scratch.target_fd),
        "spore copies with `copy_file_range`, or through memory",
        "a local copy takes time and space",
    ),
    Feature(
        "extended attributes",
        "NFS before 4.2, many FUSE mounts",
        lambda scratch: os.setxattr(scratch.target, "user.spore.probe", b"x"),
        "the labels of a run's directory are read from files",
        "the labels do not follow a directory that is moved",
    ),
    Feature(
        "file locks",
        "NFS without a lock service, Lustre without `flock`",
        lambda scratch: try_lock(scratch.target_fd),
        "only a run's lease excludes a second writer; the data directory needs locks",
        "two different runs or restores in one directory are not refused",
    ),
    Feature(
        "`fallocate`",
        "NFS before 4.2, many FUSE mounts",
        lambda scratch: _FILES.fallocate(scratch.target_fd, 0, 1),
        "a download takes its space as it arrives",
        "a full disk is noticed later",
    ),
    Feature(
        "a reliable `syncfs`",
        "Linux before 5.8, overlayfs, NFS, FUSE",
        lambda scratch: is_synced_as_a_whole(scratch.target_fd),
        "spore syncs each file",
        "many small files are stored more slowly",
    ),
    Feature(
        "`O_TMPFILE`",
        "NFS, most FUSE mounts",
        lambda scratch: os.close(os.open(scratch.target.parent, os.O_RDWR | os.O_TMPFILE)),
        "`spore transfer` gives its temporary files names",
        "a killed transfer can leave them behind",
    ),
    Feature(
        "`renameat2`",
        "NFS, many FUSE mounts, glibc before 2.28",
        lambda scratch: _FILES.exchange(scratch.source, scratch.target),
        "spore replaces a directory with two renames",
        "the directory is missing for a moment",
    ),
)


def missing_features(folder: Path) -> list[Feature]:
    """Run all probes in a temporary directory below `folder`. Raises OSError if no file can be written there."""
    with tempfile.TemporaryDirectory(prefix=".spore-probe-", dir=folder, ignore_cleanup_errors=True) as temp:
        source = Path(temp, "source")
        target = Path(temp, "target")
        source.write_bytes(b"probe")
        with (
            opened(_FILES, source, os.O_RDONLY) as source_fd,
            opened(_FILES, target, os.O_RDWR | os.O_CREAT) as target_fd,
        ):
            scratch = Scratch(source, source_fd, target, target_fd)
            return [feature for feature in FEATURES if not _is_present(feature, scratch)]


def _is_present(feature: Feature, scratch: Scratch) -> bool:
    with suppress(OSError, AttributeError):  # Python may lack the call
        return feature.probe(scratch) is not False
    return False
