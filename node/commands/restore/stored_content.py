"""Finds out whether the store still has the files that an earlier restore wrote."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from node.base.ipc.client import Client
from node.commands.restore.retired import kept_snapshots, retired_listing
from node.commands.restore.source import READ_ERRORS, Source
from storage.portable.shares import Row

LISTINGS_MAX = 8  # each of the kept snapshots, the multi-host saves and the trash; a file that is not found stays
TRASH_SECONDS = 10.0  # for a node that hangs


def stored_hashes(directory: Path, name: str, near: float) -> Iterator[str]:
    """Lazily yield the hashes of the files in the available snapshots that are closest to a Unix time."""
    for rows in _candidates(directory, name):
        available = (row for row in rows if row["available"])
        for row in sorted(available, key=lambda row: abs(row["time"] - near))[:LISTINGS_MAX]:
            stream = name
            if "shares" in row:
                stream += "/" + (row.get("checkpoint") or row["name"].removeprefix(f"watch/{name}/"))
            for snapshot in row.get("shares", [row.get("snapshot", "")]):
                with suppress(*READ_ERRORS):
                    yield from (entry.text for entry in Source(directory, stream, snapshot).listing().below())


def _candidates(directory: Path, name: str) -> Iterator[list[Row]]:
    yield kept_snapshots(directory, name)
    with suppress(*READ_ERRORS), Client(directory) as client:
        yield client.ask("saves", name=f"watch/{name}/")
        yield retired_listing(directory, name, TRASH_SECONDS)["snapshots"]
