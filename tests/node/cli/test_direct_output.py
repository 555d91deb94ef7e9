"""The large files of `spore get` bypass the page cache, and are still written whole or not at all."""

import errno
import os
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path

import pytest

from node.workflows.get import direct_output
from node.workflows.get.direct_output import fill_directly
from protocol.chunks import CHUNK_BYTES
from storage.blobstore import direct_writes
from storage.files import Bytes
from storage.portable.destination import save_file
from tests.storage.test_direct_writes import Noting
from tests.support.blobstores import some_bytes

DATA = some_bytes(4 * CHUNK_BYTES)


@pytest.fixture
def files(monkeypatch: pytest.MonkeyPatch) -> Noting:
    made = Noting()
    monkeypatch.setattr(direct_output, "FileLayer", lambda: made)
    monkeypatch.setattr(direct_output, "BUFFERS", 2)
    monkeypatch.setattr(direct_writes, "file_system_of", lambda fd: min(direct_writes.SUITED))
    return made


def blocks(content: bytes) -> Iterator[bytes]:
    return (content[at : at + 700_001] for at in range(0, len(content), 700_001))


@pytest.mark.parametrize("tail", [b"", b"end", bytes(CHUNK_BYTES), bytes(5000)], ids=len)
def test_chunks_are_written_directly_except_for_holes_and_the_tail(tmp_path: Path, files: Noting, tail: bytes) -> None:
    content = bytes(CHUNK_BYTES) + DATA + tail
    save_file(tmp_path / "file", blocks(content), 0o644, fill=fill_directly)
    assert ((tmp_path / "file").read_bytes() == content, files.direct, files.fds) == (True, [1, 2, 3, 4], set())


def test_a_buffer_is_not_reused_before_the_disk_has_it(
    tmp_path: Path, files: Noting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk starts only once the caller waits for it."""
    waiting, result, pwrite = threading.Event(), Future.result, files.pwrite
    monkeypatch.setattr(Future, "result", lambda future: waiting.set() or result(future))
    monkeypatch.setattr(files, "pwrite", lambda *arguments: waiting.wait(60) and pwrite(*arguments))
    save_file(tmp_path / "file", blocks(DATA), 0o644, fill=fill_directly)
    assert (tmp_path / "file").read_bytes() == DATA


@pytest.mark.parametrize("lack", ["file system", "alignment"])
def test_the_page_cache_is_the_fallback(
    tmp_path: Path, files: Noting, monkeypatch: pytest.MonkeyPatch, lack: str
) -> None:
    if lack == "alignment":
        files.failure = errno.EINVAL
    else:
        monkeypatch.setattr(direct_writes, "file_system_of", lambda fd: 0x6969)
    save_file(tmp_path / "file", blocks(DATA), 0o644, fill=fill_directly)
    assert ((tmp_path / "file").read_bytes() == DATA, files.direct) == (True, [])


@pytest.mark.parametrize("failing", [0, 3])
def test_a_failed_write_leaves_no_file(
    tmp_path: Path, files: Noting, monkeypatch: pytest.MonkeyPatch, failing: int
) -> None:
    def pwrite(fd: int, payload: Bytes, offset: int) -> int:
        if offset == failing * CHUNK_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return os.pwrite(fd, payload, offset)

    monkeypatch.setattr(files, "pwrite", pwrite)
    with pytest.raises(OSError, match="No space"):
        save_file(tmp_path / "file", blocks(DATA), 0o644, fill=fill_directly)
    assert (list(tmp_path.iterdir()), files.fds) == ([], set())
