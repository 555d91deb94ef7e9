"""Finds out whether the hosts of a job use one directory, as on NFS. If so, only the first host restores it."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from node.base.ipc.errors import CommandError
from node.commands.restore.publication import private_folder
from node.run.hosts.rendezvous import Rendezvous
from node.run.restoring.tidying import HOST_MARKER
from protocol.errors import Code
from protocol.shares.records import Job
from storage import presence
from storage.checkouts import remove_hidden
from storage.snapshots.entries import ASIDE


@contextmanager
def host_marker(folder: Path, token: str) -> Iterator[None]:
    """Keep a file in the run's directory, by which the first host can tell that this host shares the directory.

    Equal paths do not show whether the hosts have one disk. If they do, only the first may restore it.
    """
    marker = Path(private_folder(str(folder), ASIDE), HOST_MARKER + token)
    marker.touch()
    try:
        yield
    finally:
        with suppress(OSError):
            marker.unlink()
            remove_hidden(marker.parent)


def remove_stale_markers(folder: Path, tokens: Collection[str] = ()) -> None:
    """Delete the markers of hosts that were killed while they waited. `tokens` belong to the present hosts."""
    with suppress(OSError):
        for marker in (folder / ASIDE).glob(f"{HOST_MARKER}*"):
            if marker.name.removeprefix(HOST_MARKER) not in tokens and presence.is_file(marker):
                marker.unlink(missing_ok=True)


def all_hosts_share(folder: Path, rendezvous: Rendezvous, job: Job) -> bool:
    """Whether all hosts use one directory. The first host looks for the others' marker files, and tells them.

    Raises CommandError if only some hosts share it, and RegroupError if a host leaves.
    """
    remove_stale_markers(folder, [seat.token for seat in rendezvous.members])
    if job.host == 0:
        is_visible = [presence.exists(folder / ASIDE / (HOST_MARKER + seat.token)) for seat in rendezvous.members[1:]]
        if any(is_visible) and not all(is_visible):
            message = f"only some hosts share {folder}; give each host a directory of its own, or all the same"
            raise CommandError(message, code=Code.CONFLICT)
        rendezvous.post(disk="shared" if any(is_visible) else "own")
    notes = rendezvous.wait(lambda notes: notes[0].disk)
    return notes[0].disk == "shared"
