"""Disaster recovery: imports artifacts from an offline data directory, a root, a bucket or an SSH backup."""

from pathlib import Path

from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows.adopt.submit import Delivery
lazy from node.commands.workflows.adopt.from_bucket import restore
lazy from node.commands.workflows.adopt.from_disk import adopt_disk
lazy from node.commands.workflows.adopt.own_root import adopt_unknown_content


def adopt_from(source: Path | str, root: Path | None, directory: Path) -> tuple[Delivery, list[str]]:
    """Import from a directory or a bucket URL. Return the results, and a message for each read error."""
    if isinstance(source, Path) and source.resolve() == directory.resolve():
        raise CommandError(f"{source} is this node's own data directory; start its agent instead", EXIT_USAGE)
    with Client(directory) as client:
        delivery = Delivery(client)
        if isinstance(source, str):
            return delivery, restore(delivery, source, directory)
        errors = adopt_disk(delivery, source, root)
        adopt_unknown_content(delivery, source)
        return delivery, errors
