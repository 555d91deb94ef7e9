"""Builds and compares directory trees for the tests of watched directories."""

import hashlib
import json
import os
import stat
import tempfile
from collections.abc import Collection
from pathlib import Path

from storage.snapshots.entries import ASIDE


def write(path: Path, content: bytes | str = b"x") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def safetensors(payload: bytes) -> bytes:
    header = json.dumps({"w": {"dtype": "U8", "shape": [len(payload)], "data_offsets": [0, len(payload)]}}).encode()
    return len(header).to_bytes(8, "little") + header + payload


def save_checkpoint(top: Path, step: int, size: int = 2_000, finish: bool = True) -> Path:
    """Write a checkpoint in the order of the Hugging Face Trainer, or only its weights."""
    folder = top / f"checkpoint-{step}"
    write(folder / "model.safetensors", safetensors(os.urandom(size)))
    if finish:
        write(folder / "rng_state.pth", b"\x80state")
        write(folder / "trainer_state.json", json.dumps({"global_step": step}))
    return folder


def flip(path: Path, offset: int) -> None:
    """Change one byte in place, and give the file back its times."""
    with path.open("r+b", 0) as file:
        flip_open(file.fileno(), offset)


def flip_open(fd: int, offset: int) -> None:
    before = os.fstat(fd)
    byte = os.pread(fd, 1, offset)[0]
    os.pwrite(fd, bytes([byte ^ 0x40]), offset)
    os.utime(fd, ns=(before.st_atime_ns, before.st_mtime_ns))


def corrupt(path: Path, offset: int) -> None:
    """Change one byte as a failing disk does. The write goes through a temporary link, so the agent gets no event."""
    with tempfile.TemporaryDirectory() as folder:
        link = Path(folder, "link")
        link.hardlink_to(path)
        flip(link, offset)


def contents(top: Path, *without: str) -> dict[str, tuple[object, ...]]:
    """Return the type, mode, time and content of everything below a directory. Directories have no time."""
    found: dict[str, tuple[object, ...]] = {}
    for folder, folders, files in os.walk(top):
        folders[:] = [name for name in folders if name not in (ASIDE, *without)]
        for path in (Path(folder, name) for name in (*folders, *files) if name not in without):
            status = path.lstat()
            if stat.S_ISLNK(status.st_mode):
                facts: tuple[object, ...] = (os.readlink(path), status.st_mtime_ns)
            elif stat.S_ISREG(status.st_mode):
                facts = (hashlib.sha256(path.read_bytes()).hexdigest(), status.st_mtime_ns)
            else:
                facts = ()
            found[str(path.relative_to(top))] = (status.st_mode, *facts)
    return found


def files_of(top: Path, without: Collection[str] = ()) -> dict[str, bytes]:
    """Return the content of each file below a directory, except in the directories of `spore restore`."""
    paths = (str(path.relative_to(top)) for path in top.rglob("*") if path.is_file())
    return {path: (top / path).read_bytes() for path in paths if not path.startswith(".spore-") and path not in without}


def nest(top: Path, depth: int, every_level: bool = True) -> None:
    """Create `top/d/d/…`, also beyond PATH_MAX. The last directory or each one has a file `f` with its level."""
    top.mkdir()
    fd = os.open(top, os.O_RDONLY)
    for level in range(1, depth + 1):
        os.mkdir("d", dir_fd=fd)
        outer = fd
        fd = os.open("d", os.O_RDONLY, dir_fd=outer)
        os.close(outer)
        if every_level or level == depth:
            with open(os.open("f", os.O_WRONLY | os.O_CREAT, 0o644, dir_fd=fd), "w") as file:
                file.write(str(level))
    os.close(fd)
