"""The guarantees of the file layer that the WAL and publication rely on."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.copying.mirror.endpoint.folder import link_or_rename
from storage.files import FileLayer
from storage.portable import file_systems
from tests.support.disks.loop_disks import loop_disk


@pytest.fixture
def fd(tmp_path: Path) -> Iterator[int]:
    files = FileLayer()
    opened = files.open(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    yield opened
    files.close(opened)


def test_a_vector_longer_than_the_kernel_takes_is_written_whole_and_in_order(fd: int) -> None:
    buffers = [str(number).encode() for number in range(5000)] + [b"", b"end"]
    files = FileLayer()
    assert files.writev(fd, buffers) == len(b"".join(buffers))
    assert files.pread(fd, 1 << 20, 0) == b"".join(buffers)


def test_short_writes_are_finished(fd: int, monkeypatch: pytest.MonkeyPatch) -> None:
    writev, pwrite = os.writev, os.pwrite
    monkeypatch.setattr(os, "writev", lambda fd, buffers: writev(fd, [b"".join(buffers)[:7]]))
    monkeypatch.setattr(os, "pwrite", lambda fd, payload, offset: pwrite(fd, payload[:3], offset))
    files = FileLayer()
    assert files.writev(fd, [b"a" * 5, b"", b"b" * 20, b"c"]) == 26
    assert files.pwrite(fd, b"0123456789", 30) == 10
    assert files.pread(fd, 100, 0) == b"a" * 5 + b"b" * 20 + b"c" + bytes(4) + b"0123456789"


@pytest.mark.parametrize(
    ("call", "create"),
    [
        ("link", FileLayer().link),
        ("open", lambda _, target: FileLayer().open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL)),
        ("mkdir", lambda _, target: FileLayer().mkdir(target)),
        ("link", lambda source, target: link_or_rename(None, source, None, target, linked=True)),
    ],
)
def test_a_race_that_sshfs_reports_as_eperm_raises_file_exists(tmp_path: Path, monkeypatch, call, create) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.write_bytes(b"ours")

    def lose_the_race(*_, **__):
        monkeypatch.undo()
        target.write_bytes(b"theirs")
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, call, lose_the_race)
    with pytest.raises(FileExistsError):
        create(source, target)
    assert (source.read_bytes(), target.read_bytes()) == (b"ours", b"theirs")


def test_a_link_never_replaces_and_a_rename_does(tmp_path: Path) -> None:
    files = FileLayer()
    (tmp_path / "a").write_bytes(b"a")
    (tmp_path / "b").write_bytes(b"b")
    with pytest.raises(FileExistsError):
        files.link(tmp_path / "a", tmp_path / "b")
    files.rename(tmp_path / "a", tmp_path / "b")
    files.fsync_dir(tmp_path)
    assert files.listdir(tmp_path) == ["b"]
    assert (tmp_path / "b").read_bytes() == b"a"


def test_every_way_to_sync_succeeds_on_a_real_file_and_fails_on_a_closed_one(fd: int) -> None:
    files = FileLayer()
    files.pwrite(fd, b"x" * 10_000, 0)
    files.sync_file_range(fd, 0, 4096)
    files.fsync(fd)
    files.fdatasync(fd)
    files.syncfs(fd)
    closed = os.dup(fd)
    os.close(closed)
    for sync in (files.fsync, files.fdatasync, files.syncfs, lambda number: files.sync_file_range(number, 0, 1)):
        with pytest.raises(OSError, match="Bad file descriptor") as failure:
            sync(closed)
        assert failure.value.errno == errno.EBADF


@pytest.mark.parametrize(("kernel", "file_system", "durable"), [
    ("6.1.0-18-amd64", 0xEF53, True), ("5.8.0", 0x58465342, True), ("5.4.0-150-generic", 0xEF53, False),
    ("4.18.0-553.el8_10.x86_64", 0x58465342, False), ("6.1.0", 0x65735546, False), ("6.1.0", 0x6969, False),
])  # fmt: skip
def test_a_syncfs_that_hides_write_errors_does_not_count_as_durable(
    fd: int, monkeypatch: pytest.MonkeyPatch, kernel: str, file_system: int, durable: bool
) -> None:
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(release=kernel))
    monkeypatch.setattr(file_systems, "file_system_of", lambda _fd: file_system)
    assert FileLayer().syncfs(fd) is durable


def test_fallocate_allocates_blocks_and_kernel_copies_are_exact(fd: int, tmp_path: Path) -> None:
    files = FileLayer()
    files.pwrite(fd, b"content", 0)
    files.fallocate(fd, 0, 1 << 20)
    assert files.fstat(fd).st_size == 1 << 20
    target = files.open(tmp_path / "copy", os.O_RDWR | os.O_CREAT)
    try:
        assert files.copy_file_range(fd, target, 7, 0, 3) == 7
        assert files.pread(target, 100, 0) == b"\0\0\0content"
    finally:
        files.close(target)


@pytest.mark.main
@pytest.mark.root
def test_an_unsupported_fallocate_does_not_fall_back_to_writing(tmp_path: Path) -> None:
    """As on ext3, and on NFS before 4.2."""
    with loop_disk(tmp_path, 64 << 20, "ext3") as disk:
        fd = FileLayer().open(disk.at / "file", os.O_RDWR | os.O_CREAT)
        with pytest.raises(OSError, match="not supported") as refusal:
            FileLayer().fallocate(fd, 0, 32 << 20)
        assert refusal.value.errno == errno.EOPNOTSUPP
        assert os.fstat(fd).st_blocks == 0
        os.close(fd)


def test_a_reflink_shares_the_whole_file_or_fails_as_unsupported(fd: int, tmp_path: Path) -> None:
    files = FileLayer()
    files.pwrite(fd, b"shared" * 1000, 0)
    target = files.open(tmp_path / "clone", os.O_RDWR | os.O_CREAT)
    outcome = 0
    try:
        files.reflink(fd, target)
    except OSError as refusal:
        outcome = refusal.errno or -1
    content = files.pread(target, 10_000, 0)
    files.close(target)
    cannot = {errno.EOPNOTSUPP, errno.EXDEV, errno.EINVAL, errno.ENOTTY}
    assert (outcome == 0 and content == b"shared" * 1000) or (outcome in cannot and content == b"")
