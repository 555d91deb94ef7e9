"""The division of a large artifact into pieces, their owners, and their availability."""

from protocol.transfers.pieces import PIECE_CHUNKS_MAX, PIECES, Layout, PieceCounts, PieceOwners
from protocol.values import ChunkRange

MIB = 1 << 20


def test_the_number_and_size_of_pieces_follow_from_the_artifacts_size() -> None:
    for chunks in (2, PIECES, PIECES + 1, 100_000):
        layout = Layout(chunks * MIB)
        assert layout.pieces <= PIECES or layout.piece_chunks == PIECE_CHUNKS_MAX
        runs = [layout.run(piece) for piece in range(layout.pieces)]
        assert sum(run.count for run in runs) == chunks
        assert [run.first for run in runs] == [at * layout.piece_chunks for at in range(layout.pieces)]


def test_a_piece_counts_when_no_chunk_of_it_is_missing() -> None:
    layout = Layout(1_024 * MIB)  # pieces of two chunks
    assert layout.without(()) == layout.full
    assert layout.without((ChunkRange(0, 1_024),)) == 0
    assert layout.without((ChunkRange(3, 2),)) == layout.full & ~0b110


def test_shares_cover_every_piece_once_in_each_domain() -> None:
    domains = {"a": "x", "b": "x", "c": "y", "d": "y", "e": "y"}
    shares = PieceOwners.of(domains, ["z"], 100)
    for domain in ("x", "y"):
        owned = [shares.owned[node] for node in domains if domains[node] == domain]
        assert sum(mask.bit_count() for mask in owned) == 100
    assert sum(mask.bit_count() for mask in shares.first.values()) == 100
    beside_a_seed = PieceOwners.of(domains, ["x"], 100)
    assert sum(beside_a_seed.first[node].bit_count() for node in "ab") == 100


def test_holders_are_counted_for_all_pieces_at_once() -> None:
    spread = PieceCounts()
    for have in (0b0111, 0b0011, 0b0001, 0b0001):
        spread.count(have)
    assert spread.rarest(0b0111) == 0b0100
    assert spread.rarest(0b0011) == 0b0010
    assert spread.once() == 0b0100
