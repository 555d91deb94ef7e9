"""Detects a put that replaces a version from another source path, such as `runA/results.npz` by `runB/results.npz`.

A client sends the absolute source path, percent-encoded, in the meta field `source`; an older agent ignores that field.
The record stores only a short hash of the path, so its size is fixed and other nodes do not learn the path.
"""

from __future__ import annotations

import json
import os
import shlex
from hashlib import blake2b
from pathlib import Path
from urllib.parse import unquote_to_bytes

from node.ipc.interface import JsonObject, PutRequest
from protocol.names import called
from protocol.values import Record, State, text_in
from protocol.wire.fields import as_meta

SOURCE_FIELD = "source"
DIGEST_DIGITS = 12  # as the tables of the command line show a digest


def stated_source(request: PutRequest) -> Path | None:
    """The source path of a put whose `meta` is valid. A very long path arrives as its end, and is not absolute."""
    stated = unquote_to_bytes(text_in(as_meta(json.loads(request.meta or "[]")), SOURCE_FIELD))
    return Path(os.fsdecode(stated)) if stated and b"\0" not in stated else None


def source_meta(source: Path | None) -> tuple[tuple[str, str], ...]:
    return ((SOURCE_FIELD, _hash(source)),) if source else ()


def directory_hash(source: Path | None) -> str:
    """Identify the directory of a source. Returns "" if the path is missing or was truncated."""
    return _hash(source.parent) if source and source.is_absolute() else ""


def _hash(source: Path | None) -> str:
    return blake2b(os.fsencode(source), digest_size=6).hexdigest() if source else ""


def replaces_other_source(previous: Record, digest: bytes, source: Path | None) -> bool:
    """Whether a put has other bytes than the live version `previous`, and states another source."""
    differs = previous.state is State.LIVE and previous.digest != digest
    return differs and _hash(source) != text_in(previous.meta, SOURCE_FIELD)


def came_from_watched_file(previous: Record, source: Path | None, watched: Path) -> bool:
    """Whether the source is the watched file of this name. The watcher records no source for its versions."""
    return source == watched and not text_in(previous.meta, SOURCE_FIELD)


def notice(previous: Record) -> JsonObject:
    """The field `replaced` in the answer to a put."""
    recorded = text_in(previous.meta, SOURCE_FIELD)
    name, version = called(previous.name), previous.digest.hex()[:DIGEST_DIGITS]
    origin = "came from a different source path" if recorded else "is not known to come from this path"
    message = (
        f"this put replaced version {version} of {name}, which {origin}; use --name (name= in Python) to keep both "
        f"under different names; to get the replaced version back, run "
        f"`spore undelete {shlex.quote(name)} --version {version}` within 24 hours"
    )
    return {"digest": previous.digest.hex(), "size": previous.size, "origin": previous.origin, "message": message}
