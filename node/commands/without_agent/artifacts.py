"""Restores a file, a directory artifact, a live database or a hook's multi-host checkpoint from directories."""

import os
from pathlib import Path
from typing import Any

from blake3 import blake3

from node.agent.api.stream_rows import StreamRows
from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.restore.artifacts import save_snapshot
from node.commands.restore.workflow import Restored, advice_on_damage
from node.commands.without_agent.salvage import salvage_database, salvage_folder
from node.commands.without_agent.view import StoreView
from node.commands.workflows.errors import usage_errors
from node.replicas.live.marks import mode_of
from protocol.errors import Code, SporeError, code_of
from protocol.names import called, is_composite, is_folder
from protocol.shares.records import is_shared
from protocol.streams.marks import is_directory
from protocol.streams.summary import snapshot_id, taken_at
from protocol.values import Record
from storage.portable.destination import new_folder, save_file, verified
from storage.portable.errors import FileError
from storage.portable.extract import extract_blocks

Row = dict[str, Any]


def version_rows(store: StoreView, name: str) -> list[Row]:
    """Describe an artifact's versions like snapshots. The id of a plain version is the start of its digest."""
    rows = []
    describer = StreamRows(store.streams, store.may_be_whole)
    for record in store.versions(name):
        if is_composite(record.name):
            row: Row = {**describer.snapshot(record)}
        else:
            row = {**describer.snapshot(None), "time": taken_at(record), "node": record.origin, "bytes": record.size}
            row["durable"] = store.may_be_whole(record)
        retention = {"rule": "", "kept": "", "kept_until": None, "hold": ""}
        rows.append(row | retention | {"snapshot": _id_of(record), "available": row["durable"], "was_stored": True})
    return rows


def _id_of(record: Record) -> str:
    return snapshot_id(record) if is_composite(record.name) else record.digest.hex()[:12]


def restore_version(store: StoreView, served: Path, name: str, version: str, target: Path) -> Restored:
    """Create `target` from the version with an id. `served` is the result of `serving`. Raises CommandError."""
    rows = {row["snapshot"]: row for row in version_rows(store, name)}
    if version not in rows:
        raise CommandError(f"{name} has no version {version[:40]!r}; --list shows all", code=Code.NOT_FOUND)
    if os.path.lexists(target):
        raise CommandError(f"{target} exists; name a new path", EXIT_USAGE, code=Code.CONFLICT)
    versions = store.versions(name)
    record = next(each for each in versions if _id_of(each) == version)
    row = rows[version]
    missing: dict[str, str] = {}
    with usage_errors(writing=target):
        target.parent.mkdir(parents=True, exist_ok=True)
        try:
            files = _save(store, served, record, target, missing)
        except (SporeError, FileError) as error:
            older = [each for each in versions if each.order < record.order and store.may_be_whole(each)]
            advice = advice_on_damage(list(map(_id_of, older)))
            raise CommandError(f"{name} cannot be restored: {error}; {advice}", code=code_of(error)) from error
    return Restored(
        name, version, row["time"], row["node"], files, row["bytes"], "", None, row["bytes"], missing=missing
    )


def _save(store: StoreView, served: Path, record: Record, target: Path, missing: dict[str, str]) -> int:
    """Create the file or directory, and return the number of its files. Add the damaged ones to `missing`."""
    if not is_composite(record.name):
        return _save_plain(store, record, target, missing)
    records = store.streams.whole(record)
    if records is None:
        raise CommandError("some of its parts never arrived", code=Code.UNAVAILABLE)
    name = called(record.name)
    if is_shared(record):
        with Client(served) as client, new_folder(target) as folder:
            client.ask("get", name=name, version=record.digest.hex())
            return extract_blocks(client.blocks(), folder)
    if not is_directory(record) and None in [store.reader.intact(part.digest) for part in records]:
        salvage_database(store.reader, records, target)
        return 1
    header = {"name": name, "snapshot": snapshot_id(record), "folder": is_directory(record), "mode": mode_of(record)}
    header["segments"] = [(part.digest.hex(), part.size) for part in records]
    return int(save_snapshot(served, header, target).get("files", 1))


def _save_plain(store: StoreView, record: Record, target: Path, missing: dict[str, str]) -> int:
    copy = store.reader.intact(record.digest)
    if copy is None:
        if (files := salvage_folder(store.reader.copies(record.digest), target, missing)) is not None:
            return files
        where = store.reader.expected.get(record.digest, "its file")
        raise CommandError(f"{where} is missing, damaged or modified", code=Code.DATA_DAMAGED)
    header = {"name": called(record.name), "size": record.size, "blake3": record.blake3.hex()}
    blocks = verified(copy.blocks(0, record.size), header, blake3())
    if is_folder(record.name):
        with new_folder(target) as folder:
            return extract_blocks(blocks, folder)
    save_file(target, blocks, record.mode)
    return 1
