"""A live database's segments, which each holder receives once, take at most three times the size of its games."""

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from node.capture.live.page_table import Layer
from protocol.streams.compaction import FAN_IN, to_rewrite
from storage.blobstore.blobs import InlineBlob
from storage.segments.assembly import Assembly
from tests.support.components.live_files import MemoryStore, dump_of, program, tracker_of

pytestmark = pytest.mark.costly

GAME_BYTES = 20_000
RECORD_BYTES = 2_000  # an allowance for each snapshot's record, offer and receipt
MODES = ("WAL", "DELETE", "TRUNCATE", "PERSIST", "MEMORY", "OFF")
CREATE = "CREATE TABLE games(id TEXT PRIMARY KEY, moves)"


def play(chance: Random) -> str:
    return f"INSERT INTO games VALUES ('{chance.randbytes(16).hex()}', randomblob({GAME_BYTES}))"


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(6, 36))])
def test_a_database_sends_at_most_three_times_its_games(tmp_path: Path, seed: int) -> None:
    chance = Random(seed)
    earlier_games = chance.choice([0, 10, 250, 500])
    games_per_snapshot_max = chance.choice([1, 1, 3, 10])
    reconnects = chance.random() < 0.3
    mode = f"PRAGMA journal_mode={MODES[seed % len(MODES)]}"
    store = MemoryStore(tmp_path)
    with program(tmp_path / "x.db") as writer, closing(tracker_of("x.db", store)) as tracker:
        writer.run(";".join([mode, CREATE, *(play(chance) for _ in range(earlier_games))]))
        tracker.take(True, False)
        store.written_bytes = 0
        games = 0
        snapshots = chance.randrange(FAN_IN + 2, 3 * FAN_IN)
        for number in range(1, snapshots + 1):
            for _ in range(chance.randint(1, games_per_snapshot_max)):
                writer.run(f"{mode}; {play(chance)}")
                games += 1
            if reconnects:
                writer.run("close")
            snapshot = tracker.take(True, is_last_chance=number == snapshots)
        assert store.written_bytes + snapshots * RECORD_BYTES <= 3 * games * GAME_BYTES
        assert snapshot is not None
        assembly = Assembly(InlineBlob(store.blobs[digest]) for digest in (*snapshot.needs, snapshot.index.digest))
        (tmp_path / "copy.db").write_bytes(b"".join(assembly.blocks()))
        assert dump_of(tmp_path / "copy.db") == writer.run("dump")


def test_the_final_flush_sends_no_old_pages_again(tmp_path: Path) -> None:
    chance = Random(0)
    with program(tmp_path / "x.db") as writer, closing(tracker_of("x.db", MemoryStore(tmp_path))) as tracker:
        writer.run(CREATE)
        for _ in range(2 * FAN_IN):
            writer.run(play(chance))
            snapshot = tracker.take(True, is_last_chance=True)
            assert snapshot is not None
            assert snapshot.index.size < 3 * GAME_BYTES


@pytest.mark.parametrize(("games_per_snapshot", "snapshots"), [(1, 20_000), (3, 10_000), (10, 5_000), (100, 5_000)])
def test_hours_of_compaction_stay_within_that_bound(games_per_snapshot: int, snapshots: int) -> None:
    """A model in which a game adds five pages, and each snapshot also replaces three."""
    layers: list[Layer] = []
    sent_bytes = 0
    for number in range(1, snapshots + 1):
        rewritten = to_rewrite(layers, 4096)
        pages = 5 * games_per_snapshot + sum(layer.live for layer in rewritten)
        layers = [layer for layer in layers if layer not in rewritten] + [Layer(number, stored=pages + 3, live=pages)]
        sent_bytes += (pages + 3) * 4096 + RECORD_BYTES
        assert sent_bytes <= 3 * number * games_per_snapshot * GAME_BYTES
        assert len(layers) <= 400
