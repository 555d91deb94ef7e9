"""The data that simulated stream writers protect: directories and live databases, as lists of pieces."""

from collections.abc import Collection
from random import Random
from typing import NamedTuple

from protocol.fleet import MIB
from protocol.values import DIGEST_BYTES, Digest

PACKS_MAX, CHECKPOINTS_KEPT = 4, 2
SEGMENTS_MAX, MERGED_MAX = 6, 3  # of one level, before they are compacted; the agent's numbers are larger
REMOVED_MAX = 5  # pieces that the user may bring back


class Piece(NamedTuple):
    """A part's or an index's content. Its writer can read a `disposable` one again, and hard-links a `linked` one."""

    digest: Digest
    size: int
    disposable: bool = True
    linked: bool = False


class Directory:
    """Packs of small files, large checkpoints, and one page of the listing."""

    PAUSE_MS = (400, 3_000)
    KEPT = 2  # the snapshots that its policy keeps at least
    PRUNE_CHANCE = 0.8  # after each snapshot

    def __init__(self, random: Random, pieces: Collection[Piece] = ()) -> None:
        self.random, self.pieces = random, list(pieces)
        self._removed: list[Piece] = []

    def _new(self, least: int, most: int, **traits: bool) -> Piece:
        return Piece(self.random.randbytes(DIGEST_BYTES), self.random.randint(least, most), **traits)

    def change(self) -> None:
        random = self.random
        packs = [piece for piece in self.pieces if piece.disposable and piece.size <= MIB]
        large = [piece for piece in self.pieces if piece.size > MIB]
        if random.random() < 0.7:
            packs.append(self._new(1_000, MIB))
        if len(packs) > PACKS_MAX:
            self._removed.append(packs.pop(random.randrange(len(packs))))
        if random.random() < 0.4:
            large.append(self._new(2 * MIB, 24 * MIB, linked=random.random() < 0.5))
        if self._removed and random.random() < 0.2:  # the same content again, perhaps just after it was retired
            packs.append(self._removed.pop(random.randrange(len(self._removed))))
        del self._removed[:-REMOVED_MAX]
        self.pieces = [*packs, *large[-CHECKPOINTS_KEPT:], self._new(100, 100_000, disposable=False)]

    def read_again(self, piece: Piece) -> Piece:
        """Return what replaces a part whose copies are gone."""
        return piece

    def index(self) -> Piece:
        return self._new(100, 2_000, disposable=False)

    def committed(self, index: Piece) -> None:
        """Do nothing: no later snapshot needs this index."""


class DirectoryArtifact(Directory):
    """A directory of many files that a user puts again and again."""

    KEPT = 3


class Database(Directory):
    """A base, merged segments, and the latest segments, each of which is an index that later ones need."""

    PAUSE_MS = (150, 700)
    KEPT = 1
    PRUNE_CHANCE = 0.3

    def change(self) -> None:
        base = [piece for piece in self.pieces if piece.size > MIB]
        merged = [piece for piece in self.pieces if 100_000 < piece.size <= MIB]
        if not base or len(merged) >= MERGED_MAX:
            self.pieces = [*base[1:], self._new(2 * MIB, 16 * MIB), *([] if base else [self._new(2 * MIB, 16 * MIB)])]
        elif len(self.pieces) - len(base) - len(merged) >= SEGMENTS_MAX:
            self.pieces = [*base, *merged, self._new(100_001, MIB)]

    def read_again(self, piece: Piece) -> Piece:
        """Rewrite a lost segment from the database, whose pages have changed since."""
        again = piece._replace(digest=self.random.randbytes(DIGEST_BYTES))
        self.pieces = [again if each == piece else each for each in self.pieces]
        return again

    def index(self) -> Piece:
        return self._new(4_096, 100_000)

    def committed(self, index: Piece) -> None:
        self.pieces.append(index)
