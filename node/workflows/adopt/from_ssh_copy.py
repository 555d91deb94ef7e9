"""Finds the artifacts in an SSH backup whose newest version no live node has."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from node.ipc.client import Client
from node.ipc.errors import AgentResponseError

if TYPE_CHECKING:
    from protocol.values import Record


def is_copy(folder: Path) -> bool:
    from node.backup.ssh_index import FILE

    return (folder / FILE).is_file()


def missed(client: Client, folder: Path) -> list[tuple[Record, Path]]:
    """Return the records that the cluster lacks, each with the path of its file in the backup."""
    from node.backup.ssh_index import remote_name

    return [(record, folder / remote_name(record)) for record in _newest(folder) if not _is_there(client, record)]


def _newest(folder: Path) -> list[Record]:
    from node.backup.ssh_index import FILE, noted
    from protocol.values import State

    newest: dict[str, Record] = {}
    with (folder / FILE).open(encoding="utf-8", errors="replace", newline="\n") as lines:
        for record in map(noted, lines):
            if record is not None and (record.name not in newest or newest[record.name].order < record.order):
                newest[record.name] = record
    return [newest[name] for name in sorted(newest) if newest[name].state is State.LIVE]


def _is_there(client: Client, record: Record) -> bool:
    try:
        facts = client.ask("where", name=record.name)
    except AgentResponseError:  # the cluster does not know the name
        return False
    held = facts["logged"] or any(holder["state"] == "alive" for holder in facts["holders"])
    return held and facts["version"] >= record.hlc
