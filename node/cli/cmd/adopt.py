"""`spore adopt`: recover artifacts from an offline data directory or a backup."""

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
from protocol.errors import Code

if TYPE_CHECKING:
    from node.workflows.adopt.submit import Delivery

FOLDER = UserPath(exists=True, file_okay=False)


def _folder_or_bucket(context: click.Context, argument: click.Parameter, text: str) -> object:
    return text if "://" in text else FOLDER.convert(text, argument, context)


@click.command()
@click.argument("left", metavar="LEFT", callback=_folder_or_bucket)
@click.option("--root", type=FOLDER, help="The stopped node's root (default: LEFT/files).")
@folder_option
@json_option
def adopt(left: Path | str, root: Path | None, directory: Path, as_json: bool) -> None:
    """Recover missing artifacts from a dead node's disk or a backup.

    LEFT is the data directory of a stopped node, or a backup that agents wrote: a directory, or an s3://, gs:// or
    az:// URL. The disk may be mounted anywhere, also read-only. Artifacts that live nodes store, and deleted or
    superseded versions, are skipped. Exits 1 if an artifact could not be read or imported.
    """
    from node.workflows.adopt.submit import Attempt, Delivery

    if isinstance(left, Path) and left.resolve() == directory.resolve():
        raise CommandError(f"{left} is this node's own data directory; start its agent instead", EXIT_USAGE)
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
        troubles.append(f"{counted(len(failed), 'artifact')} not adopted: {failed[0]}")
    if troubles:
        raise CommandError("; ".join(troubles), EXIT_NOT_ACHIEVED)


def _tell(delivery: Delivery, *, complete: bool) -> None:
    rows = sorted(delivery.rows, key=lambda row: not row["why"])
    brought = [row for row in rows if not row["why"]]
    if rows:
        cells = [(r["name"], r["origin"], in_bytes(r["size"]), r["copies"], r["why"]) for r in rows[:LISTED_MAX]]
        print_table(["name", "origin", "size", "copies", "error"], cells, right=["size", "copies"])
    elif complete and not delivery.foreign:
        print("nothing to adopt: live nodes have every artifact")
    if len(rows) > LISTED_MAX:
        print(f"… and {len(rows) - LISTED_MAX:,} more; --json lists all")
    if brought:
        size = in_bytes(sum(row["size"] for row in brought))
        print(f"{counted(len(brought), 'artifact')} adopted, {size}; `spore risk` lists those that are not durable yet")
    if delivery.there:
        print(f"{counted(delivery.there, 'artifact')} skipped: live nodes have them")
    if delivery.gone:
        print(f"{counted(delivery.gone, 'artifact')} skipped: deleted, or superseded by newer versions")
    if delivery.foreign:
        print(f"{counted(delivery.foreign, 'object')} skipped: not written by spore; use `spore transfer` for those")


def _bring_back(delivery: Delivery, left: Path, root: Path) -> list[str]:
    """Import the node's unreplicated artifacts first, then all others. Return a message for each read error."""
    from tempfile import TemporaryDirectory

    from storage.offline_disk import LeftDisk

    with TemporaryDirectory(prefix="spore-adopt-") as scratch:
        try:
            disk = LeftDisk(left, root, Path(scratch))
        except OSError as error:
            raise CommandError(
                f"the WAL of {left} cannot be read: {error}", EXIT_NOT_ACHIEVED, code=Code.WAL_ERROR
            ) from error
        with closing(disk):
            delivery.bring(disk.unreplicated(), disk.contents)
            delivery.bring(disk.held(), disk.contents, disk.heard_ms())
        if not root.is_dir() and any(row["why"] for row in delivery.rows):
            disk.troubles.append(f"{root} does not exist; pass that node's root with --root")
        return disk.troubles


@contextmanager
def _stopped(left: Path) -> Iterator[None]:
    """Hold the directory's lock, so that no agent runs there. A read-only disk needs no lock."""
    if not (left / "wal").is_dir():
        raise CommandError(f"{left} is not a node's data directory: it has no wal/", EXIT_USAGE)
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
            raise CommandError(f"an agent runs on {left} and replicates its data itself", EXIT_USAGE) from None
        yield


def _same_cluster(left: Path, cluster: str) -> None:
    from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet

    try:
        found = load_fleet(left / HOSTS_FILE_NAME).cluster
    except ConfigError as error:
        raise CommandError(f"cannot read the hosts file of {left} to check its cluster", EXIT_USAGE) from error
    if found != cluster:
        raise CommandError(
            f"{left} belongs to cluster {found}, not {cluster}; run this on a node of {found}", EXIT_USAGE
        )
