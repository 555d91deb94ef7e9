"""Tests the extents that are planned for a file's changed pages, against parts in memory."""

from collections.abc import Iterable
from pathlib import Path
from random import Random
from typing import cast

import pytest

from node.capture.watch import deltas
from node.capture.watch.parts import Parts
from storage.snapshots.entries import Extent

pytestmark = pytest.mark.costly

PAGE = 4096


class History:
    """The states of one file, each stored as a change of the one before."""

    def __init__(self, path: Path) -> None:
        self.path, self.parts = path, dict[int, bytes]()
        self.hashes: deltas.Hashes | None = None
        self.extents: tuple[Extent, ...] = ()

    def stream(self, blocks: Iterable[bytes]) -> int:
        self.parts[len(self.parts) + 1] = b"".join(blocks)
        return len(self.parts)

    def add(self, content: bytearray) -> None:
        self.path.write_bytes(content)
        with self.path.open("rb") as file:
            before, sizes = self.hashes, {number: len(part) for number, part in self.parts.items()}
            self.hashes = deltas.hashes_of(file.fileno(), len(content), before)
            planned = (
                deltas.plan(self.extents, before, self.hashes, sizes) if before else [(deltas.NEW, 0, len(content))]
            )
            self.extents = deltas.store(cast(Parts, self), file.fileno(), planned)
        assert b"".join(self.parts[number][at : at + length] for number, at, length in self.extents) == content
        assert all(length for _, _, length in self.extents)


@pytest.mark.parametrize("seed", range(6))
def test_any_series_of_changes_is_stored_exactly_and_within_the_bounds(tmp_path: Path, monkeypatch, seed: int) -> None:
    monkeypatch.setattr(deltas, "EXTENTS_MAX", 16 if seed % 2 else 200)
    monkeypatch.setattr(deltas, "PAGES_MAX", 2 if seed == 0 else 1000)
    chance, history = Random(seed), History(tmp_path / "file")
    content = bytearray(chance.randbytes(PAGE))
    for _ in range(120):
        if chance.random() < 0.05:
            del content[chance.randrange(len(content)) + 1 :]
        if chance.random() < 0.3:
            content += chance.randbytes(chance.choice((512, PAGE, 20 * PAGE)))
        for _ in range(chance.choice((0, 1, 1, 1, 12))):
            content[chance.randrange(len(content))] ^= 1
        history.add(content)
        used = {number for number, _, _ in history.extents}
        assert len(history.extents) <= deltas.EXTENTS_MAX
        assert len(used) <= deltas.PARTS_MAX
        assert sum(len(history.parts[number]) for number in used) <= 2 * len(content)


def test_a_file_that_grows_is_not_stored_again_and_again(tmp_path: Path) -> None:
    chance, history = Random(1), History(tmp_path / "file")
    content = bytearray(chance.randbytes(100 * PAGE))
    for _ in range(100):
        content[0] ^= 1
        content += chance.randbytes(PAGE)
        history.add(content)
    assert len({number for number, _, _ in history.extents}) <= deltas.PARTS_MAX
    assert sum(map(len, history.parts.values())) < (100 + 2 * 200) * PAGE
