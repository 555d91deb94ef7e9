"""Imports artifacts from the data directory of a stopped node into the cluster, without writing to that disk."""

from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet
from node.ipc.errors import EXIT_USAGE, CommandError
from node.workflows.adopt.streams import StreamAdoption, streams_in
from node.workflows.adopt.submit import Delivery
from node.workflows.offline import lock_directory
from protocol.errors import Code
from storage.offline_disk import OfflineDisk


def adopt_disk(delivery: Delivery, directory: Path, root: Path) -> list[str]:
    """Import the node's unreplicated artifacts first, then all others. Return a message for each read error."""
    if not (directory / "wal").is_dir():
        raise CommandError(f"{directory} is not a node's data directory: it has no wal/", EXIT_USAGE)
    with ExitStack() as stack:
        with suppress(OSError):  # a read-only disk cannot be locked, and no agent can run on it
            stack.enter_context(lock_directory(directory, "it replicates its data itself"))
        _check_cluster(directory, delivery.client.ask("status")["cluster"])
        scratch = stack.enter_context(TemporaryDirectory(prefix="spore-adopt-"))
        try:
            disk = stack.enter_context(closing(OfflineDisk(directory, root, Path(scratch))))
        except OSError as error:
            raise CommandError(f"the WAL of {directory} cannot be read: {error}", code=Code.WAL_ERROR) from error
        delivery.submit_missing(disk.unreplicated(), disk.contents)
        for ancestry, groups in streams_in(disk.streams()):
            StreamAdoption(delivery, disk.contents, disk.has_content, disk.heard_ms()).run(ancestry, groups)
        delivery.submit_missing(disk.held(), disk.contents, disk.heard_ms())
    if not root.is_dir() and any(row["why"] for row in delivery.rows):
        return [*disk.troubles, f"{root} does not exist; pass that node's root with --root"]
    return disk.troubles


def _check_cluster(directory: Path, cluster: str) -> None:
    try:
        found = load_fleet(directory / HOSTS_FILE_NAME).cluster
    except ConfigError as error:
        raise CommandError(f"cannot read the hosts file of {directory} to check its cluster", EXIT_USAGE) from error
    if found != cluster:
        raise CommandError(f"{directory} is from cluster {found}, not {cluster}; adopt it in {found}", EXIT_USAGE)
