"""`get` assembles the same file from a snapshot's segments as the agent does."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from blake3 import blake3

from node.base.ipc.errors import CommandError
from node.commands.restore.artifacts import save_snapshot
from node.commands.restore.source import Source
from storage.portable.errors import DamagedError
from storage.segments.format import CHECKSUM_MASK, LOG, Description, checksum_term, page_hash, trailer
from storage.snapshots.index import Part

PAGE = 512


class History:
    """A file that grows, shrinks and changes, with a segment for each change."""

    def __init__(self, random: Random, monkeypatch: pytest.MonkeyPatch) -> None:
        self.random, self.content = random, b""
        self.pages: list[bytes] = []
        self.segments: dict[bytes, bytes] = {}
        self.reads_left = self.unlimited = 1 << 30
        monkeypatch.setattr(Source, "blocks", lambda _, *arguments: self._blocks(*arguments))

    def change(self) -> None:
        random, before = self.random, len(self.pages)
        count = random.randint(1, 40)
        changed = [page for page in range(count) if page >= before or page == count - 1 or random.random() < 0.3]
        if random.random() < 0.5:
            random.shuffle(changed)
        self.pages = (self.pages + [b""] * count)[:count]
        for page in changed:
            self.pages[page] = random.randbytes(PAGE)
        self.content = b"".join(self.pages)[: count * PAGE - random.randrange(PAGE)]
        checksum = sum(checksum_term(at, page_hash(page)) for at, page in enumerate(self.pages)) & CHECKSUM_MASK
        description = Description(LOG, PAGE, len(self.segments), len(changed), len(self.content), checksum)
        stored = [self.pages[page] for page in changed]
        segment = b"".join(stored) + trailer(description, changed, b"".join(map(page_hash, stored)))
        self.segments[blake3(segment).digest()] = segment

    def _blocks(self, part: Part, start: int, end: int) -> Iterator[bytes]:
        for at in range(start, end, 700):
            self.reads_left -= 1
            if self.reads_left < 0:
                raise CommandError("the agent has stopped")
            yield self.segments[part.digest][at : min(end, at + 700)]

    def get(self, target: Path) -> dict[str, object]:
        segments = [(digest.hex(), len(segment)) for digest, segment in self.segments.items()]
        header = {"name": "log", "snapshot": "", "folder": False, "mode": 0o644, "segments": segments}
        return save_snapshot(target, header, target)


@pytest.mark.parametrize("seed", range(20))
def test_an_interrupted_download_continues_with_a_later_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    history = History(Random(seed), monkeypatch)
    for _ in range(4):
        history.change()
    history.reads_left = 12 + seed  # three for each table, and then some blocks of pages
    with suppress(CommandError):
        history.get(tmp_path / "first")
    history.reads_left = history.unlimited
    history.change()
    facts = history.get(tmp_path / "first")
    assert (tmp_path / "first").read_bytes() == history.content
    assert facts == {"size": len(history.content), "blake3": blake3(history.content).hexdigest()}
    assert list(tmp_path.iterdir()) == [tmp_path / "first"]


def test_a_damaged_page_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    history = History(Random(1), monkeypatch)
    history.change()
    history.segments = {digest: bytes(8) + segment[8:] for digest, segment in history.segments.items()}
    with pytest.raises(DamagedError):
        history.get(tmp_path / "log")
    assert not list(tmp_path.iterdir())
