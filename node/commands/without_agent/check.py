"""`spore verify --store`: hashes the content of directories, and says which names can be restored from them."""

from contextlib import suppress
from pathlib import Path
from typing import Any

from node.commands.without_agent.view import StoreView
from node.commands.workflows.progress import Position, ProgressLine
from protocol.streams.output import is_output
from protocol.streams.summary import taken_at
from protocol.values import Record
from storage.errors import StoreError


def check(store: StoreView) -> dict[str, Any]:
    """Return the result of `spore verify`, with `stored`. Content is damaged if none of its copies is intact."""
    reader = store.reader
    damaged = [_row(path, b"", why) for path, why in reader.troubles.items()]
    digests = sorted({*reader.expected, *filter(reader.copies, reader.unexplained)})
    size_bytes = 0
    with ProgressLine("verify") as progress:
        for digest in digests:
            if intact := reader.intact(digest):
                with suppress(OSError, StoreError):
                    size_bytes += intact.size()
            elif copies := reader.copies(digest):
                damaged.append(_row(copies[0].path, digest, "it is unreadable, or does not match its digest"))
            else:
                damaged.append(_row(reader.expected[digest], digest, "it is missing"))
            progress.show(Position(size_bytes))
    stored = []
    for name in store.names():
        if not is_output(name) and (versions := store.versions(name)):
            stored.append({"name": name, "time": taken_at(versions[0]), "whole": _is_whole(store, versions[0])})
    return {"checked": len(digests), "bytes": size_bytes, "damaged": damaged, "stored": stored}


def _row(path: Path, digest: bytes, problem: str) -> dict[str, str]:
    return {"path": str(path), "digest": digest.hex(), "problem": problem}


def _is_whole(store: StoreView, version: Record) -> bool:
    records = store.parts_of(version)
    return records is not None and all(store.reader.intact(record.digest) for record in records)
