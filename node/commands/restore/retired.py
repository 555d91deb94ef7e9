"""Asks for a name's kept and retired snapshots. A name may have only one of the two."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from node.base.ipc.client import Client
from node.base.ipc.errors import AgentResponseError
from protocol.errors import Code
from storage.portable.shares import Row


def kept_snapshots(directory: Path, name: str) -> list[Row]:
    return list(_ask(directory, Code.NOT_FOUND, "snapshots", name=name) or ())


def retired_listing(directory: Path, name: str, seconds: float = 0) -> Row:
    """Return the response to `retired`."""
    listing = _ask(directory, Code.UNSUPPORTED_REQUEST, "retired", name=name, timeout_seconds=seconds)
    return listing or {"snapshots": [], "no_room": {}, "not_asked": {"this node": "it runs an older release"}}


def retired_snapshots(directory: Path, name: str, warn: Callable[[str], None]) -> list[Row]:
    listing = retired_listing(directory, name)
    for node, why in sorted(listing["not_asked"].items()):
        warn(f"{node} was not asked for retired snapshots: {why}")
    return list(listing["snapshots"])


def _ask(directory: Path, tolerated: Code, request: str, **arguments: Any) -> Any:
    try:
        with Client(directory) as client:
            return client.ask(request, **arguments)
    except AgentResponseError as error:
        if error.code is not tolerated:
            raise
        return None
