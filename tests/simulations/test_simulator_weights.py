"""Simulated speculative uploads and deltas save as much as in agents, and all their failure modes occur."""

from random import Random

import pytest

from protocol.chunks import CHUNK_BYTES
from protocol.fleet import Fleet, Host
from protocol.replication.speculative import LEASE_SECONDS
from protocol.values import Digest
from simulations import run
from simulations.engine.contents import MINIATURE_BYTES, Chunks, changed, digest_of
from simulations.workloads.fleets import ROUTING
from simulations.workloads.options import Options
from simulations.world import World

SEEDS_MAX = 100  # the rarest of these occurs in one seed of six
MISHAPS = {
    *("guess_used", "guess_partly_wrong", "guess_withdrawn", "guess_refused", "guess_expired", "guess_cut_off"),
    *("guess_gave_way", "spare_room_given_up", "save_given_up", "save_begun_anew", "save_torn"),
    *("difference_used", "difference_wrong", "older_removed", "older_rotted"),
}
PATH, CHUNKS = "training/set.npz", 40
WEIGHTS = tuple(Random(index).randbytes(MINIATURE_BYTES) for index in range(CHUNKS))
TRAINED = tuple(changed(chunk, 1, Random(chunk)) for chunk in WEIGHTS)


@pytest.mark.slow(cases=["swarm-*"])
@pytest.mark.system
@pytest.mark.parametrize(
    ("scenario", "wanted"),
    [
        pytest.param("weights", MISHAPS, marks=pytest.mark.soak),
        ("weights", {"guess_used", "guess_withdrawn", "difference_used"}),
        ("swarm", {"guess_used", "difference_used"}),
    ],
)
def test_no_promise_is_broken_and_every_failure_mode_occurs(scenario: str, wanted: set[str]) -> None:
    missing = set(wanted)
    for seed in range(1, SEEDS_MAX + 1):
        report = run(scenario, seed=seed)
        assert report.violations == (), report.reproduce
        missing -= set(dict(report.bites))
        if not missing:
            return
    assert sorted(missing) == []


@pytest.fixture
def world() -> World:
    """Seven connected, idle nodes."""
    hosts = {name: Host(name, f"10.0.0.{index}:7946", name) for index, name in enumerate("abcdefg", 1)}
    made = World(Options(nodes=len(hosts)), Fleet("simulated", ROUTING, hosts=hosts), 1)
    made.env.folders = True  # makes every node declare its capabilities
    made.start()
    wait(made, 5_000)
    return made


def wait(world: World, duration_ms: int) -> None:
    world.schedule.run_until(world.schedule.now_ms + duration_ms)


def grow(world: World, chunks: Chunks) -> None:
    written: list[bytes] = []
    for chunk in chunks:
        written.append(chunk)
        world.nodes["a"].watcher.user_appends(PATH, digest_of(tuple(written)), written)
        wait(world, 100)
    wait(world, 4_000)


def close(world: World, chunks: Chunks) -> Digest:
    digest = digest_of(chunks)
    world.env.chunks[digest] = chunks
    world.nodes["a"].watcher.user_writes(PATH, digest, len(chunks) * CHUNK_BYTES)
    return digest


def chunks_sent_until_safe(world: World) -> float:
    before = world.env.streams.payload_bytes
    wait(world, 15_000)
    assert world.verdict.unconverged() == world.oracle.violations == []
    return (world.env.streams.payload_bytes - before) / CHUNK_BYTES


def uploaded(world: World) -> set[str]:
    return {name for name, node in world.nodes.items() if node.store.uploads}


def holders(world: World, digest: Digest) -> set[str]:
    return {name for name, node in world.nodes.items() if name != "a" and node.store.holds(digest)}


@pytest.mark.costly
def test_after_a_speculative_upload_only_the_header_is_sent_at_close(world: World) -> None:
    grow(world, WEIGHTS)
    ahead = uploaded(world)
    digest = close(world, (TRAINED[0], *WEIGHTS[1:]))
    assert chunks_sent_until_safe(world) == len(ahead) == 2
    assert holders(world, digest) == ahead
    assert uploaded(world) == set()


@pytest.mark.costly
def test_the_origin_withdraws_the_speculative_uploads_of_a_deleted_file(world: World) -> None:
    grow(world, WEIGHTS)
    world.nodes["a"].store.remove(PATH)
    assert len(world.verdict.unconverged()) == 2
    assert chunks_sent_until_safe(world) == 0
    assert uploaded(world) == set()


@pytest.mark.costly
def test_the_speculative_uploads_of_a_dead_origin_expire(world: World) -> None:
    grow(world, WEIGHTS)
    world.nodes["a"].vanish()
    wait(world, int(LEASE_SECONDS * 1000) - 10_000)
    assert len(uploaded(world)) == 2
    wait(world, 20_000)
    assert uploaded(world) == set()


def saved_twice(world: World) -> set[str]:
    """Save twice, of which only the first is uploaded speculatively. Return the first version's holders."""
    grow(world, WEIGHTS)
    first = close(world, WEIGHTS)
    chunks_sent_until_safe(world)
    grow(world, TRAINED)
    assert uploaded(world) == set()
    return holders(world, first)


@pytest.mark.costly
def test_slightly_changed_weights_are_sent_as_deltas_to_the_previous_holders(world: World) -> None:
    before = saved_twice(world)
    digest = close(world, TRAINED)
    assert chunks_sent_until_safe(world) < 0.1 * CHUNKS * len(before)
    assert holders(world, digest) == before


@pytest.mark.costly
def test_a_corrupt_delta_base_causes_whole_chunks_to_be_sent_without_a_penalty(world: World) -> None:
    for name in saved_twice(world):
        world.nodes[name].store.rotten[digest_of(WEIGHTS)] = {7: TRAINED[8]}
    digest = close(world, TRAINED)
    chunks_sent_until_safe(world)
    assert world.env.bites["difference_wrong"] >= 1
    assert len(holders(world, digest)) == 2
    assert "wrong_bytes" not in world.env.bites
