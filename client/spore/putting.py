"""`put`: a file, a folder or bytes become an artifact."""

from __future__ import annotations

import json
import os
import re
import select
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from spore import databases
from spore.connection import Connection, Limit, Location, call
from spore.errors import OldAgent, Refused
from spore.local_socket import BLOCK_BYTES
from spore.portable.sources import SOURCE_PATH_MAX, Archive, encode_source_path, file_blocks, signature
from spore.safety import telling, waited
from spore.values import JsonObject, Progress, Saved, Told, made

INSIDE_MAX = 20  # files of a folder by which its kind is told; their paths must fit into one request
NUMBERS_MAX = 400  # characters; a directory with more checkpoints than this lists is not being rotated
# For agents that cannot be asked: the folders of the default kinds.
USUAL_KINDS = {"games": "game", "models": "model", "training": "npz", "data": "npz", "checkpoints": "checkpoint"}


@dataclass(frozen=True)
class Content:
    """What follows the line of a put, and what that line says of it."""

    size: int
    mode: int
    mtime_ns: int
    blocks: Callable[[], Iterable[bytes | memoryview]]
    folder: bool = False
    snapshot: bool = False


def put(
    source: Location | bytes,
    *,
    kind: str | None = None,
    name: str | None = None,
    wait: int = 0,
    domains: int = 0,
    rotated: bool = False,
    timeout: float | None = None,
    progress: Told | None = None,
    directory: Location | None = None,
) -> Saved:
    """Make a file, a whole folder or bytes safe on this node, and with `wait` in so many other stores too.

    `kind` follows from the globs of the hosts file unless it is said. `name`, which stands below the kind, is the path
    below the node's root, or else the file's own name. A database in use is copied as of one moment. Raises TimedOut
    when the copies are not there after `timeout` seconds; it stays accepted.

    Replacing a version that came from a different source path logs a warning and sets `Saved.replaced`.

    This node keeps its copy for good, unless it is `rotated`: then that goes, as those of other nodes do, once newer
    ones of its series are durable.
    """
    if domains and not wait:
        raise Refused("domains= says how to wait; give wait= with it")
    if isinstance(source, (bytes, bytearray, memoryview)):
        if not (kind and name):
            raise Refused("bytes have no name; give kind= and name=")
        given: Path | memoryview = memoryview(source).cast("B")
    else:
        given = Path(os.path.abspath(source))
    limit = Limit(timeout)

    def work(agent: Connection) -> Saved:
        named: JsonObject = {"kind": kind, "name": name}
        if isinstance(given, Path):
            named = _named(agent, given, kind, name, limit)
        taken = named.get("taken")
        if taken and (max(wait, domains) <= taken["needed"] or taken["database"]):
            others = waited(agent, taken["name"], wait, domains, limit, progress) if wait else 0
            return made(Saved, taken, copies=max(taken["copies"], others + taken["held"]))
        asked = {"kind": named["kind"], "name": named["name"], "wait_copies": wait, "domains": domains}
        with _opened(given) as content:
            meta = _metadata(given, content.mtime_ns, named["name"], rotated)
            return _saved(_send(agent, {**asked, "meta": meta}, content, limit, progress))

    return call(directory, work, limit)


def _metadata(source: Path | memoryview, mtime_ns: int, name: str, rotated: bool) -> str:
    meta: list[tuple[str, object]] = [("mtime", mtime_ns or time.time_ns()), *[("rotated", 1)] * rotated]
    if isinstance(source, Path):
        path = encode_source_path(source.parent.resolve() / source.name)
        meta.append(("source", path))
        if rotated and (numbers := _numbers_beside(source, name)) and len(path) + len(numbers) <= SOURCE_PATH_MAX:
            meta.append(("on_disk", numbers))
    return json.dumps(meta)


def _numbers_beside(path: Path, name: str) -> str:
    """List the numbers in the file names beside a checkpoint, so that the agent can tell which steps were deleted.

    Returns "" if the answer would be incomplete, or if the artifact's name differs from the file's.
    """
    try:
        entries = os.listdir(path.parent) if name.rpartition("/")[2] == path.name else []
    except OSError:
        return ""
    numbers = ",".join(map(str, sorted({int(found) for entry in entries for found in re.findall("[0-9]+", entry)})))
    return numbers if len(numbers) <= NUMBERS_MAX else ""


def _saved(answer: JsonObject) -> Saved:
    replaced = answer.get("replaced")
    if replaced:
        import logging

        logging.getLogger("spore").warning("spore: %s", replaced["message"])
    return made(Saved, answer, replaced=replaced["digest"] if replaced else "")


def _named(agent: Connection, path: Path, kind: str | None, name: str | None, limit: Limit) -> JsonObject:
    """`kind` and `name`; and `taken`, where the agent watches this very path and has no need of its bytes."""
    status = path.stat()
    files = (os.path.join(at, each) for at, _, names in os.walk(path) for each in sorted(names))
    inside = [os.path.relpath(file, path) for file in islice(files, INSIDE_MAX)]
    seen = {"path": str(path.parent.resolve() / path.name), "inode": status.st_ino, "inside": inside}
    try:
        named: JsonObject = agent.ask("take", **seen, kind=kind, name=name, timeout_seconds=limit.left())
    except OldAgent:
        usual = next((USUAL_KINDS[part] for part in reversed(path.parts) if part in USUAL_KINDS), None)
        named = {"kind": kind or usual, "name": name or path.name, "kinds": sorted({*USUAL_KINDS.values()})}
    if not named["kind"]:
        kinds = ", ".join(named["kinds"])
        raise Refused(f"no kind's globs match {path}; say which with kind= ({kinds})", code="no_matching_kind")
    return named


def _send(agent: Connection, asked: JsonObject, content: Content, limit: Limit, progress: Told | None) -> JsonObject:
    said = {
        **asked,
        "size": content.size,
        "mode": content.mode,
        "folder": content.folder or None,
        "snapshot": content.snapshot or None,
        "timeout_seconds": limit.left(),
    }
    try:
        return _stream(agent, said, content, progress)
    except OldAgent:
        if content.folder:
            raise OldAgent("the agent is too old to keep folders; upgrade it, or put the files one by one") from None
        if not content.snapshot:
            raise
    return _stream(agent, {**said, "snapshot": None}, content, progress)


def _stream(agent: Connection, said: JsonObject, content: Content, progress: Told | None) -> JsonObject:
    name, done = f"{said['kind']}/{said['name']}", 0
    answers = select.poll()
    answers.register(agent.sock, select.POLLIN)
    agent.request("put", said)
    for block in content.blocks():
        if done and not content.snapshot and answers.poll(0):
            agent.receive()  # before the last byte it can only be a refusal: the rest would be sent in vain
        agent.send(block)
        done += len(block)
        if progress:
            progress(Progress("reading", name, done, content.size))
    with telling(agent, name, progress if said["wait_copies"] else None):
        answer: JsonObject = agent.receive()["answer"]
    return answer


@contextmanager
def _opened(source: Path | memoryview) -> Iterator[Content]:
    if isinstance(source, memoryview):
        view = source
        yield Content(len(view), 0o644, 0, lambda: (view[at:][:BLOCK_BYTES] for at in range(0, len(view), BLOCK_BYTES)))
        return
    status = source.stat()
    if stat.S_ISDIR(status.st_mode):
        archive = Archive(source)
        yield Content(archive.size, archive.mode, archive.mtime_ns, archive.blocks, folder=True)
    elif not stat.S_ISREG(status.st_mode):
        raise Refused(f"{source} is not a regular file; read it, and put the bytes", code="unsupported_file")
    elif databases.gently(databases.is_database, source):
        from tempfile import TemporaryDirectory

        with TemporaryDirectory(prefix="spore-put-") as folder:
            copy = Path(folder, "copy")
            live = databases.apart(databases.snapshot, source, copy) == "snapshot"
            made_as, mtime_ns = copy.stat(), 0 if live else status.st_mtime_ns
            yield Content(made_as.st_size, status.st_mode & 0o777, mtime_ns, lambda: _read(copy, made_as), False, live)
    else:
        yield Content(status.st_size, status.st_mode & 0o777, status.st_mtime_ns, lambda: _read(source, status))


def _read(path: Path, status: os.stat_result) -> Iterator[bytes]:
    with path.open("rb", buffering=0) as file:
        yield from file_blocks(file.fileno(), signature(status), path)
