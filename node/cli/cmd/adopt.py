"""`spore adopt`: what the fleet lacks of what a node left on its disk, or of a copy outside it
(`node.workflows.adopt.from_ssh_copy`).

The disk may be mounted anywhere, read-only too: nothing is written to it. The bytes go to the agent over the local
socket; the agent opens no path it is told.
"""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from node.cli.options import UserPath, folder_option, json_option
from node.ipc.client import Client
from node.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError
from node.render.text import LISTED_MAX, counted, in_bytes, plain, print_json, print_table
from node.workflows.adopt.from_ssh_copy import is_copy, missed

if TYPE_CHECKING:
    from node.workflows.adopt.submit import Delivery

FOLDER = UserPath(exists=True, file_okay=False)


def _folder_or_bucket(context: click.Context, argument: click.Parameter, text: str) -> object:
    return text if "://" in text else FOLDER.convert(text, argument, context)


@click.command()
@click.argument("left", metavar="LEFT", callback=_folder_or_bucket)
@click.option("--root", type=FOLDER, help="Its root, when that is not LEFT/files.")
@folder_option
@json_option
def adopt(left: Path | str, root: Path | None, directory: Path, as_json: bool) -> None:
    """Bring back what the fleet lacks, from a disk or a bucket.

    LEFT is the folder of a node, on a disk that outlived it or copied from one; no agent may run there. Or it is a copy
    that agents made outside the fleet, in a folder or at s3://, gs:// or az://. What live nodes have is left alone, and
    so is what was deleted or has newer versions. Exit 1 if something could not be read or taken over.
    """
    from node.workflows.adopt.submit import Attempt, Delivery

    if isinstance(left, Path) and left.resolve() == directory.resolve():
        raise CommandError(f"{left} is this node's own folder; start its agent instead", EXIT_USAGE)
    troubles: list[str] = []
    with Client(directory) as client:
        delivery = Delivery(client)
        if isinstance(left, str):
            from node.workflows.adopt.from_bucket import restore

            troubles = restore(delivery, left, directory)
        elif is_copy(left):
            for record, path in missed(client, left):
                delivery.deliver([Attempt(record, iter([path]))])
        else:
            with _stopped(left):
                _same_cluster(left, client.ask("status")["cluster"])
                troubles = _bring_back(delivery, left, root or left / "files")
    if as_json:
        print_json(delivery.rows)
    else:
        _tell(delivery, complete=not troubles)
    failed = [plain(f"{row['name']}: {row['why']}") for row in delivery.rows if row["why"]]
    if failed:
        troubles.append(f"{counted(len(failed), 'artifact')} not taken over: {failed[0]}")
    if troubles:
        raise CommandError("; ".join(troubles), EXIT_NOT_ACHIEVED)


def _tell(delivery: Delivery, *, complete: bool) -> None:
    rows = sorted(delivery.rows, key=lambda row: not row["why"])
    brought = [row for row in rows if not row["why"]]
    if rows:
        cells = [(r["name"], r["origin"], in_bytes(r["size"]), r["copies"], r["why"]) for r in rows[:LISTED_MAX]]
        print_table(["name", "origin", "size", "copies", "not taken over"], cells, right=["size", "copies"])
    elif complete and not delivery.foreign:
        print("nothing there is missed: nodes that are alive have it all")
    if len(rows) > LISTED_MAX:
        print(f"… and {len(rows) - LISTED_MAX:,} more; --json lists all")
    if brought:
        size = in_bytes(sum(row["size"] for row in brought))
        print(f"{counted(len(brought), 'artifact')} adopted, {size}; `spore risk` says what is not durable yet")
    if delivery.there:
        print(f"{counted(delivery.there, 'artifact')} left alone: live nodes have them")
    if delivery.gone:
        print(f"{counted(delivery.gone, 'artifact')} left alone: deleted since, or outlived by newer versions")
    if delivery.foreign:
        print(f"{counted(delivery.foreign, 'object')} left alone: not of an agent; `spore transfer` fetches any")


def _bring_back(delivery: Delivery, left: Path, root: Path) -> list[str]:
    """First what its node still owed, then whatever else lies there. Returns what could not be read, and what to do."""
    from tempfile import TemporaryDirectory

    from storage.offline_disk import LeftDisk

    with TemporaryDirectory(prefix="spore-adopt-") as scratch:
        try:
            disk = LeftDisk(left, root, Path(scratch))
        except OSError as error:
            raise CommandError(f"the log of {left} cannot be read: {error}", EXIT_NOT_ACHIEVED) from error
        with closing(disk):
            delivery.bring(disk.unreplicated(), disk.contents)
            delivery.bring(disk.held(), disk.contents, disk.heard_ms())
        if not root.is_dir() and any(row["why"] for row in delivery.rows):
            disk.troubles.append(f"{root} is not there; name the root of that node with --root")
        return disk.troubles


@contextmanager
def _stopped(left: Path) -> Iterator[None]:
    """No agent runs there; of a disk that cannot be written there is nothing to lock."""
    if not (left / "wal").is_dir():
        raise CommandError(f"{left} is no node's folder: it has no log (wal/)", EXIT_USAGE)
    from node.host.atomic_files import open_lock

    try:
        lock = open_lock(left / "lock")
    except OSError:
        yield
        return
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandError(f"an agent runs on {left}: what it accepted it delivers by itself", EXIT_USAGE) from None
        yield


def _same_cluster(left: Path, cluster: str) -> None:
    from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet

    try:
        found = load_fleet(left / HOSTS_FILE_NAME).cluster
    except ConfigError as error:
        raise CommandError(f"the hosts file of {left} cannot be read, so its cluster is unknown", EXIT_USAGE) from error
    if found != cluster:
        raise CommandError(
            f"{left} is of cluster {found}, this node is of {cluster}; run this on a node of {found}", EXIT_USAGE
        )
