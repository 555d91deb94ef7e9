"""Packs grow with a snapshot, so that the limit on its parts is far beyond any directory."""

import io
import math
import os
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.capture.watch import snapshotter
from protocol.composites import EPOCH_RECORDS_MAX, PARTS_MAX
from storage.errors import FileChangingError
from storage.snapshots import packs
from tests.support.components.snapshots import Watched

LIMIT = 60  # parts
PACKED_BYTES = 4096


@pytest.fixture
def watched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Watched:
    monkeypatch.setattr(packs, "PARTS_MAX", LIMIT)
    monkeypatch.setattr(packs, "PACKED_BYTES_MAX", PACKED_BYTES)
    monkeypatch.setattr(packs, "PACK_BYTES", 2 * PACKED_BYTES)
    monkeypatch.setattr(packs, "CLASS_BYTES", (32, 256, PACKED_BYTES // 2))
    monkeypatch.setattr(snapshotter, "UPDATE_SECONDS", math.inf)  # a busy machine would end with a partial snapshot
    return Watched(tmp_path)


def files_of(top: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in top.iterdir() if path.is_file()}


def temp_files(watched: Watched) -> list[Path]:
    return list(watched.store.blobstore.temp_file().parent.glob("draft-*"))


def test_the_limit_is_far_above_a_terabyte() -> None:
    smallest_unpacked = (packs.PACKED_BYTES_MAX * packs.scale_at(parts) for parts in range(PARTS_MAX))
    assert sum(smallest_unpacked) > 78 << 40
    assert packs.scale_at(19_999) == 1


@pytest.mark.parametrize("hosts", [2, 8, 64, 512])
def test_the_limit_of_a_multi_host_save_is_far_above_a_terabyte(hosts: int) -> None:
    parts_max = min(PARTS_MAX, EPOCH_RECORDS_MAX // hosts)
    smallest_unpacked = (packs.PACKED_BYTES_MAX * packs.scale_at(parts, hosts) for parts in range(parts_max))
    assert hosts * sum(smallest_unpacked) > 78 << 40


@pytest.mark.costly
@pytest.mark.parametrize("size", [PACKED_BYTES, PACKED_BYTES + 1, 20 * PACKED_BYTES])
def test_ten_times_as_many_files_as_parts_are_stored(watched: Watched, tmp_path: Path, size: int) -> None:
    for number in range(10 * LIMIT):
        (watched.top / f"{number}.npy").write_bytes(os.urandom(size))
    assert not watched.snapshot().pending

    index = watched.listing.index
    assert len(index.parts) <= LIMIT
    assert not temp_files(watched)
    largest = max((index.parts[number] for number in index.packs), key=lambda part: part.size)
    with tarfile.open(fileobj=io.BytesIO(watched.parts[largest.digest])) as archive:
        assert {member.size for member in archive} == {size}
    watched.restore(tmp_path / "restored")
    assert files_of(tmp_path / "restored") == files_of(watched.top)


@pytest.mark.slow
def test_a_directory_that_gains_one_file_per_snapshot_stays_below_the_limit(watched: Watched, tmp_path: Path) -> None:
    stored_bytes = 0
    for number in range(5 * LIMIT):
        (watched.top / f"{number}.npy").write_bytes(os.urandom(PACKED_BYTES))
        watched.snapshot(urgent=False)
        stored_bytes += watched.added_bytes
        assert len(watched.listing.index.parts) <= LIMIT
    assert stored_bytes < 4 * watched.listing.size
    watched.restore(tmp_path / "restored")
    assert files_of(tmp_path / "restored") == files_of(watched.top)


@pytest.mark.parametrize("scale", [1, 2])
def test_a_file_that_fails_leaves_nothing_in_the_pack(
    watched: Watched, monkeypatch: pytest.MonkeyPatch, scale: int
) -> None:
    def truncated() -> Iterator[bytes]:
        yield b"x" * 3000
        raise FileChangingError("it was truncated")

    parts = watched.snapshotter.parts
    parts.pack("first", 0o644, b"1")
    monkeypatch.setattr(packs, "scale_at", lambda parts, hosts: scale)
    with pytest.raises(FileChangingError):
        parts.pack_blocks("failed", 0o644, 4000, truncated())
    number, offset, _ = parts.pack("second", 0o644, b"2")
    assert len(temp_files(watched)) == scale - 1
    parts.flush()

    content = watched.parts[watched.listing.index.parts[number].digest]
    assert content[offset:].rstrip(b"\0") == b"2"
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        assert archive.getnames() == ["first", "second"]
