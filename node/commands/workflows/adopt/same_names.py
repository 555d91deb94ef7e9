"""Renames an adopted run if the cluster has an unrelated one with its name, whose lease and result it would replace."""

import re
from contextlib import suppress
from dataclasses import replace

from node.base.ipc.client import Client
from node.base.ipc.errors import AgentResponseError
from protocol.names import INDEX_KIND
from protocol.retention.backup_controls import leased_run
from protocol.run_states import DIRECTORY
from protocol.streams.summary import stream_of
from protocol.values import Record, text_in

SUFFIX = "-adopted"
NAME_CHARACTERS = 40  # the old name is cut to this length, so that the new one stays valid


def apart_from_cluster(client: Client, records: list[Record]) -> list[Record]:
    runs = {leased_run(record.name.partition(DIRECTORY)[0]) for record in records}
    for run in filter(None, runs):
        stream = stream_of(run)
        indexes = f"{INDEX_KIND}/{stream}/"
        lines = {text_in(record.meta, "line") for record in records if record.name.startswith(indexes)}
        name = run
        number = 0
        while _is_unrelated(client, name, lines):
            number += 1
            name = f"{run[:NAME_CHARACTERS]}{SUFFIX}-{number}"
        if number:
            records = [_renamed(record, stream, stream_of(name)) for record in records]
    return records


def _is_unrelated(client: Client, run: str, lines: set[str]) -> bool:
    """Whether the cluster has snapshots under this name, and none of them continues one of these lines."""
    with suppress(AgentResponseError):  # the cluster does not know the name
        known = {row["line"] for row in client.ask("snapshots", name=stream_of(run))}
        return bool(known) and known.isdisjoint(lines)
    return False


def _renamed(record: Record, old: str, new: str) -> Record:
    name = re.sub(rf"^(spore[-/]\w+/){re.escape(old)}(?=/|$)", rf"\g<1>{new}", record.name)
    meta = tuple(("run", new) if pair == ("run", old) else pair for pair in record.meta)
    return replace(record, name=name, meta=meta)
