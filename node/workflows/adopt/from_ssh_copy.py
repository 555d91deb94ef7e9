"""Restores from a backup directory on an SSH host each artifact whose newest version no live node has."""

from __future__ import annotations

from pathlib import Path

from node.backup.ssh_index import FILE, noted, remote_name
from node.backup.streams.layout import STREAMS
from node.backup.streams.targets import DirectoryTarget
from node.ipc.client import Client
from node.ipc.errors import AgentResponseError
from node.workflows.adopt.streams import adopt_streams
from node.workflows.adopt.submit import Attempt, Delivery
from protocol.values import Record, State


def is_backup(folder: Path) -> bool:
    return (folder / FILE).is_file()


def adopt_backup(delivery: Delivery, folder: Path) -> list[str]:
    """Import the backup's streams and files. Return a message for each stream that is damaged."""
    target = DirectoryTarget(folder)
    try:
        newest, errors = adopt_streams(delivery, target, (info.key for info in target.objects(STREAMS)))
    except OSError as error:
        newest, errors = {}, [f"the streams in {folder} cannot be read: {error}"]
    files = [record for record in _newest(folder) if record.hlc > newest.get(record.name, -1)]
    for record in [record for record in files if not _is_there(delivery.client, record)]:
        delivery.deliver([Attempt(record, iter([folder / remote_name(record)]))])
    return errors


def _newest(folder: Path) -> list[Record]:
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
