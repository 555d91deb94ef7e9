"""Helpers that write and read directory artifacts and transfer them between blob stores."""

import os
from pathlib import Path

from protocol.names import folder_name
from protocol.values import MODIFIED, Record
from storage.blobstore.ingest import Accepted
from tests.support.disks.blobstores import Bench

NAME = folder_name("checkpoint/checkpoints/step-1000")
PATH = "checkpoints/step-1000/"
CHECKPOINT = {
    "model.safetensors": b"weights" * 300_000,
    "trainer_state.json": b'{"global_step": 1000}',
    "rng/state-0.pth": b"",
    ".metadata": b"index",
}
TIME_NS = 1_700_000_000_000_000_000


def write_folder(folder: Path, files: dict[str, bytes] = CHECKPOINT) -> Path:
    for path, content in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(content)
    return folder


def read_folder(folder: Path) -> dict[str, bytes]:
    """Return the content of every file in a directory, by path."""
    return {
        path.relative_to(folder).as_posix(): path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()
    }


def record_of(accepted: Accepted, name: str = NAME, hlc: int = 1) -> Record:
    meta = ((MODIFIED, TIME_NS), *accepted.meta)
    return Record(name, hlc, "origin", accepted.digest, accepted.blake3, accepted.size, accepted.mode, meta=meta)


def bring(origin: Bench, receiver: Bench, accepted: Accepted, name: str = NAME, hlc: int = 1) -> Record:
    """Transfer the archive of an accepted directory to another blob store."""
    origin.manifest.places |= {place.path: place for place in _places(accepted)}
    content = origin.read(accepted.digest)
    assert content is not None
    return receiver.arrive(content, record_of(accepted, name, hlc))


def _places(accepted: Accepted) -> list[object]:
    return [place for place in (accepted.place, getattr(accepted.source, "place", None)) if place is not None]


def inodes(folder: Path) -> dict[str, int]:
    return {path.relative_to(folder).as_posix(): os.stat(path).st_ino for path in folder.rglob("*") if path.is_file()}
