"""Asks for a name's kept and retired snapshots. A name may have only one of the two."""

from collections.abc import Callable
from pathlib import Path

from node.base.ipc.client import ask
from node.base.ipc.errors import AgentResponseError
from protocol.errors import Code
from storage.portable.shares import Row


def kept_snapshots(directory: Path, name: str) -> list[Row]:
    try:
        return list(ask(directory, "snapshots", name=name))
    except AgentResponseError as error:
        if error.code is not Code.NOT_FOUND:
            raise
        return []


def retired_listing(directory: Path, name: str, seconds: float = 0) -> Row:
    """Return the response to `retired`."""
    listing: Row = ask(directory, "retired", name=name, timeout_seconds=seconds)
    return listing


def retired_snapshots(directory: Path, name: str, warn: Callable[[str], None]) -> list[Row]:
    listing = retired_listing(directory, name)
    for node, why in sorted(listing["not_asked"].items()):
        warn(f"{node} was not asked for retired snapshots: {why}")
    return list(listing["snapshots"])
