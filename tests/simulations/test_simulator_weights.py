"""Guesses and differences in the simulator: they save what they save in agents, and all that can befall them does."""

from __future__ import annotations

from random import Random

import pytest

from protocol.chunks import CHUNK_BYTES
from protocol.fleet import Fleet, Host
from protocol.replication.speculative import LEASE_SECONDS
from protocol.values import Digest
from simulations import run
from simulations.engine.contents import MINIATURE_BYTES, Chunks, changed, digest_of
from simulations.options import Options
from simulations.workloads.fleets import ROUTING
from simulations.world import World

SEEDS_MAX = 100  # the rarest of these strikes in one seed of six
MISHAPS = {
    *("guess_used", "guess_partly_wrong", "guess_withdrawn", "guess_refused", "guess_expired", "guess_cut_off"),
    *("guess_gave_way", "spare_room_given_up", "save_given_up", "save_begun_anew", "save_torn"),
    *("difference_used", "difference_wrong", "older_removed", "older_rotted"),
}
PATH, CHUNKS = "training/set.npz", 40
WEIGHTS = tuple(Random(index).randbytes(MINIATURE_BYTES) for index in range(CHUNKS))
TRAINED = tuple(changed(chunk, 1, Random(chunk)) for chunk in WEIGHTS)


@pytest.mark.parametrize(("scenario", "wanted"), [("weights", MISHAPS), ("swarm", {"guess_used", "difference_used"})])
def test_nothing_promised_is_broken_and_every_mishap_really_happens(scenario: str, wanted: set[str]) -> None:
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
    """Seven nodes that have met, and nothing else happens."""
    hosts = {name: Host(name, f"10.0.0.{index}:7946", name) for index, name in enumerate("abcdefg", 1)}
    made = World(Options(nodes=len(hosts)), Fleet("simulated", ROUTING, hosts=hosts), 1)
    made.around.folders = True  # so each says that it is recent, also to those without a session
    made.start()
    wait(made, 5_000)
    return made


def wait(world: World, duration_ms: int) -> None:
    world.schedule.run_until(world.schedule.now_ms + duration_ms)


def grow(world: World, chunks: Chunks) -> None:
    written: list[bytes] = []
    for chunk in chunks:
        written.append(chunk)
        world.nodes["a"].watching.user_appends(PATH, digest_of(tuple(written)), written)
        wait(world, 100)
    wait(world, 4_000)


def close(world: World, chunks: Chunks) -> Digest:
    digest = digest_of(chunks)
    world.around.chunks[digest] = chunks
    world.nodes["a"].watching.user_writes(PATH, digest, len(chunks) * CHUNK_BYTES)
    return digest


def chunks_sent_until_safe(world: World) -> float:
    before = world.around.streams.payload_bytes
    wait(world, 15_000)
    assert world.verdict.open_matters() == world.oracle.violations == []
    return (world.around.streams.payload_bytes - before) / CHUNK_BYTES


def guessed(world: World) -> set[str]:
    return {name for name, node in world.nodes.items() if node.store.guesses}


def holders(world: World, digest: Digest) -> set[str]:
    return {name for name, node in world.nodes.items() if name != "a" and node.store.holds(digest)}


def test_at_the_close_only_the_header_travels_to_those_who_got_the_guess(world: World) -> None:
    grow(world, WEIGHTS)
    ahead = guessed(world)
    digest = close(world, (TRAINED[0], *WEIGHTS[1:]))
    assert chunks_sent_until_safe(world) == len(ahead) == 2
    assert holders(world, digest) == ahead
    assert guessed(world) == set()


def test_the_guesses_of_a_file_that_was_removed_go_at_the_word_of_their_origin(world: World) -> None:
    grow(world, WEIGHTS)
    world.nodes["a"].store.remove(PATH)
    assert len(world.verdict.open_matters()) == 2
    assert chunks_sent_until_safe(world) == 0
    assert guessed(world) == set()


def test_the_guesses_of_an_origin_that_died_go_when_their_lease_ends(world: World) -> None:
    grow(world, WEIGHTS)
    world.nodes["a"].vanish()
    wait(world, int(LEASE_SECONDS * 1000) - 10_000)
    assert len(guessed(world)) == 2
    wait(world, 20_000)
    assert guessed(world) == set()


def saved_twice(world: World) -> set[str]:
    """Up to the second close; only the first save is sent ahead. Those who hold that."""
    grow(world, WEIGHTS)
    first = close(world, WEIGHTS)
    chunks_sent_until_safe(world)
    grow(world, TRAINED)
    assert guessed(world) == set()
    return holders(world, first)


def test_weights_that_were_trained_a_little_go_where_those_before_lie_and_cost_a_little(world: World) -> None:
    before = saved_twice(world)
    digest = close(world, TRAINED)
    assert chunks_sent_until_safe(world) < 0.1 * CHUNKS * len(before)
    assert holders(world, digest) == before


def test_chunks_that_a_rotten_older_version_made_wrong_come_whole_and_nobody_is_blamed(world: World) -> None:
    for name in saved_twice(world):
        world.nodes[name].store.rotten[digest_of(WEIGHTS)] = {7: TRAINED[8]}
    digest = close(world, TRAINED)
    chunks_sent_until_safe(world)
    assert world.around.bites["difference_wrong"] >= 1
    assert len(holders(world, digest)) == 2
    assert "wrong_bytes" not in world.around.bites
