"""`get` and `read`: an artifact's bytes, from here or from any holder, whole or not at all."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePath
from typing import Any

from spore.archives import SIDECARS, created, unpack
from spore.connection import Connection, Limit, Location, call
from spore.errors import Damaged, NotFound, OldAgent, Refused
from spore.values import Artifact, Fetched, JsonObject, Progress, Saved, Told


def get(
    name: str | Artifact | Saved | None,
    to: Location | None = None,
    *,
    version: str | None = None,
    progress: Told | None = None,
    directory: Location | None = None,
) -> Fetched:
    """Bring an artifact, or one file of a folder, to the path `to`: by default the last part of its name, here.

    It appears there once it is whole and on the disk. A file replaces a file; a folder replaces nothing but an empty
    one. `version` is the beginning of a digest. What `newest` returned is taken as it is: None raises NotFound.
    """
    asked = name_of(name)

    def work(agent: Connection) -> Fetched:
        incoming = Incoming(agent, asked, version, progress)
        facts, folder = incoming.facts, bool(incoming.facts.get("folder"))
        target = Path(os.path.abspath(to or facts["name"].rpartition("/")[2]))
        _require_free(target, folder)
        with _beside(target) as temp_file:
            if folder:
                temp_file.mkdir()
                unpack(incoming.blocks(), temp_file)
            else:
                with created(temp_file, facts["mode"]) as file:
                    file.writelines(incoming.blocks())
                _require_free(target, folder)  # a program may have opened the old database during the download
        return Fetched(facts["name"], target, facts["digest"], facts["size"], folder, incoming.verified)

    return call(directory, work, Limit(None))


def read(
    name: str | Artifact | Saved | None, *, version: str | None = None, directory: Location | None = None
) -> bytes:
    """The bytes of an artifact, or of one file of a folder; of a folder, its tar archive."""
    asked = name_of(name)
    return call(directory, lambda agent: b"".join(Incoming(agent, asked, version).blocks()), Limit(None))


def name_of(name: str | Artifact | Saved | None) -> str:
    if name is None:
        raise NotFound("there is no artifact to get: spore.newest() returns None when nothing matches")
    return str(name) if isinstance(name, (str, PurePath)) else name.name  # a path's own `name` is its last part


class Incoming:
    """One answer to a get. Its bytes are hashed by the agent, else here if the package `blake3` is installed."""

    def __init__(self, agent: Connection, name: str, version: str | None = None, progress: Told | None = None) -> None:
        self._agent, self._progress = agent, progress
        self._hasher: Any = None
        self.verified = True
        try:
            self.facts: JsonObject = agent.ask("get", name=name, version=version, check=True)
        except OldAgent:
            self.facts = agent.ask("get", name=name, version=version)
            with suppress(ImportError):
                from blake3 import blake3

                self._hasher = blake3()
            self.verified = self._hasher is not None

    def blocks(self) -> Iterator[bytearray]:
        """Raises Damaged after the last one if they are wrong; what was made of them is worth nothing then."""
        name, size, done = self.facts["name"], self.facts["size"], 0
        while "bytes" in (line := self._agent.receive()):
            block = self._agent.block(line["bytes"])
            done += len(block)
            if self._hasher is not None:
                self._hasher.update(block)
            yield block
            if self._progress:
                self._progress(Progress("fetching", name, done, size))
        if done != size or (self._hasher is not None and self._hasher.hexdigest() != self.facts["blake3"]):
            raise Damaged(f"the bytes of {name} came wrong; nothing was kept, run `spore verify`")


def _require_free(target: Path, folder: bool) -> None:
    if folder and os.path.lexists(target) and (target.is_symlink() or not target.is_dir() or os.listdir(target)):
        raise Refused(f"{target} is there already; name a new folder with to=")
    if not folder and target.exists() and not target.is_file():
        raise Refused(f"{target} is no regular file and is not replaced; name the file to write with to=")
    if not folder and any(os.path.lexists(f"{target}{suffix}") for suffix in SIDECARS):
        raise Refused(f"{target} has the log of a database beside it, which would spoil another; name a new file")


@contextmanager
def _beside(target: Path) -> Iterator[Path]:
    """A name for a file or folder that takes the target's place, durably, if the body ends well."""
    import shutil

    target.parent.mkdir(parents=True, exist_ok=True)
    temp_file = target.with_name(f".{target.name[:50]}.{os.urandom(4).hex()}.part")  # watchers pass such a name over
    try:
        yield temp_file
        for above, folders, files in os.walk(temp_file):
            for name in (*files, *folders):
                _sync(Path(above, name))
        _sync(temp_file)
        temp_file.rename(target)
        _sync(target.parent.resolve())
    finally:
        shutil.rmtree(temp_file) if temp_file.is_dir() else temp_file.unlink(missing_ok=True)


def _sync(path: Path) -> None:
    if not path.is_symlink():
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
