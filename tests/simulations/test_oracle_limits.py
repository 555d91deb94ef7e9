"""Each test plants a bug just beyond one of the oracle's exceptions, and expects a violation."""

from dataclasses import replace
from random import Random

import pytest

from protocol.effects import Answer, Publication, Publish
from protocol.events import Remove
from protocol.maintenance.sweep import Sweep
from protocol.replication.policy import Policy
from protocol.retention.versions import series
from protocol.retention.versions.conflicts import set_apart
from protocol.values import DELETED_BYTES, NO_DIGEST, Batch, Record, Rows, State
from simulations.checks.destroyed_copies import REPAIR_MS
from simulations.checks.failures import Failure
from simulations.checks.oracle import Request
from simulations.checks.retention import is_outgrown
from simulations.checks.rules import answers, deletions, traffic, writes
from simulations.inspection.paths import PathComparison
from simulations.scenarios import Case, build_case
from simulations.workloads.fleets import Shape, generate_fleet
from simulations.workloads.options import Options
from simulations.world import World

A, B, C = "node-00", "node-01", "node-02"  # from six nodes on, A and C share a root
OLD, NEW = b"o" * 32, b"n" * 32
PATH, NAME = "models/a.pth", "model/models/a.pth"


def start(nodes: int = 3, expire_seconds: int = 0) -> World:
    fleet = generate_fleet(Random(1), nodes, Shape(expire_seconds=expire_seconds))
    world = World(Options(nodes, operations=0, heal_ms_max=10_000), fleet, 1)
    world.start()
    wait(world)
    return world


def wait(world: World, duration_ms: int = 4_000) -> None:
    world.schedule.run_until(world.schedule.now_ms + duration_ms)


def put(world: World, node: str, digest: bytes, name: str = NAME) -> Record:
    world.clients.ask_put(world.nodes[node], name, digest, 1_000)
    wait(world)
    return world.oracle.promised(digest)[0].record


def write(world: World, node: str, digest: bytes, path: str = PATH, size: int = 1_000) -> Record:
    world.nodes[node].watcher.user_writes(path, digest, size)
    wait(world)
    return world.oracle.promised(digest)[0].record


def stop_peers(world: World) -> None:
    for name in (B, C):
        world.nodes[name].crash(power=False)


def found(world: World) -> str:
    return "\n".join(world.oracle.violations)


@pytest.mark.costly
@pytest.mark.parametrize("has_bug", [False, True])
@pytest.mark.parametrize(("first", "second"), [(A, A), (A, C), (C, A)])
def test_a_put_replaces_an_earlier_put_on_its_shared_root(monkeypatch, first, second, has_bug):
    world = start(6)
    put(world, first, OLD)
    if has_bug:
        monkeypatch.setattr(Policy, "is_copy", lambda self, *_: self.ctx.node not in (A, C))
    put(world, second, NEW)
    assert world.verdict.has_outdated_paths() == has_bug


def test_a_put_has_its_path_before_it_is_durable():
    world = start()
    put(world, B, OLD)
    stop_peers(world)
    put(world, A, NEW)
    assert world.nodes[A].store.files[PATH].digest == NEW


@pytest.mark.costly
def test_a_wait_that_counts_a_long_destroyed_holder():
    world = start()
    record = put(world, A, OLD)
    world.nodes[B].vanish()
    wait(world, 121_000)
    request = world.oracle.ask(Request(A, "await", NAME, None, 2))
    answers.answered(world.oracle, A, Answer(request, record=record))
    assert "only 1 exist" in found(world)


def test_a_put_that_relies_on_a_file_that_was_deleted_before():
    world = start()
    stop_peers(world)
    record = write(world, A, OLD, size=65 << 20)
    world.nodes[A].watcher.user_removes(PATH)
    wait(world)
    request = world.oracle.ask(Request(A, "put", NAME, OLD))
    answers.answered(world.oracle, A, Answer(request, record=record))
    assert "its disk does not have it" in found(world)


def test_giving_up_a_large_file_because_an_equal_one_was_deleted():
    world = start()
    stop_peers(world)
    world.nodes[A].watcher.user_writes("other", OLD, 65 << 20)
    world.nodes[A].watcher.user_removes("other")
    deletions.released(world.oracle, A, write(world, A, OLD, size=65 << 20))
    assert "with 0 of 2 required" in found(world)


@pytest.mark.costly
def test_losing_an_older_checkpoint_without_a_fault():
    world = start()
    oldest, *_ = [write(world, A, bytes([step]) * 32, f"checkpoints/step-{step}") for step in range(1, 5)]
    world.nodes[A].watcher.user_removes("checkpoints/step-1")
    for node in world.nodes.values():
        for path in node.store.paths_of(oldest.digest):
            node.store.remove(path)
    world.verdict.judge()
    assert "is lost" in found(world)


@pytest.mark.costly
@pytest.mark.parametrize(("has_bug", "pause_ms"), [(False, REPAIR_MS + 1), (True, REPAIR_MS + 1), (True, 1_000)])
def test_losing_the_last_holder_after_there_was_time_for_repair(monkeypatch, has_bug, pause_ms):
    world = start(4)
    put(world, A, OLD, "checkpoint/notes")
    if has_bug:
        monkeypatch.setattr(Sweep, "_examine", lambda *_: None)
    origin, first, last = (node for node in world.nodes.values() if node.store.holds(OLD))
    origin.vanish()
    first.vanish()
    wait(world, pause_ms)
    last.vanish()
    world.verdict.judge()
    assert world.oracle.elsewhere(OLD) != has_bug
    assert ("is lost" in found(world)) == (has_bug and pause_ms > REPAIR_MS)


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_rejoined_writer_keeps_its_deleted_file_only_if_the_deletion_is_forgotten(is_forgotten):
    world = start()
    write(world, A, OLD)
    node = world.nodes[A]
    original = node.store.files[PATH]
    world.nodes[B].handle(Remove(0, NAME))
    wait(world)
    node.disk.known = False
    if is_forgotten:
        node.disk.forget_cluster()
    comparison = PathComparison(world.env, world.verdict.living(), {})
    assert comparison._is_extra(node.store, PATH, original) != is_forgotten


@pytest.mark.costly
def test_an_excluded_origin_keeps_bytes_that_another_name_still_needs():
    world = start(5)
    for name in (C, "node-03"):
        world.nodes[name].crash(power=False)
    for node, name in ((A, "checkpoint/first"), ("node-04", "checkpoint/second")):
        world.clients.ask_put(world.nodes[node], name, OLD, 300_000)
        wait(world, 15_000)
    assert not world.nodes["node-04"].disk.pending()
    assert found(world) == ""


@pytest.mark.costly
def test_taking_shards_for_a_series(monkeypatch):
    monkeypatch.setattr(series, "_split_at_step", lambda last: ("step", last[-1], ""))
    try:
        world = start()
        first, *_ = [write(world, A, bytes([rank]) * 32, f"checkpoints/rank-{rank}") for rank in range(1, 5)]
        assert not is_outgrown(world.oracle, first)
    finally:
        series.series_of.cache_clear()


def test_ignoring_a_deletion_that_follows_a_rejoin():
    world = start()
    stop_peers(world)
    record = put(world, A, OLD)
    world.oracle.forgot_cluster(A)
    wait(world)
    tombstone = replace(record, hlc=record.hlc + 1, digest=NO_DIGEST, state=State.DELETED)
    world.oracle.committed(A, Batch(Rows((tombstone,))))
    world.verdict.judge()
    assert "is live again" in found(world)


def test_keeping_an_expired_version_because_another_is_unsent():
    world = start(expire_seconds=10)
    put(world, A, OLD, "checkpoint/notes")
    stop_peers(world)
    unsent = put(world, A, NEW, "checkpoint/notes")
    wait(world, 10_000)
    assert PathComparison(world.env, world.verdict.living(), {}).live[unsent.name] == [unsent]


@pytest.mark.parametrize(
    ("deleted", "has_arrived", "is_violation"),
    [(NEW, True, False), (NEW, False, True), (OLD, True, True)],
    ids=["deleted", "deletion unknown", "other content deleted"],
)
def test_replacing_a_users_file_without_a_committed_deletion_of_its_content(deleted, has_arrived, is_violation):
    world = start()
    record = write(world, B, OLD)
    world.nodes[A].watcher.user_writes(PATH, NEW, 1_000)
    meta = ((DELETED_BYTES, deleted.hex()),)
    tombstone = replace(record, hlc=record.hlc - 1, digest=NO_DIGEST, state=State.DELETED, meta=meta)
    world.oracle.by_name[NAME][tombstone.key] = tombstone
    if has_arrived:
        world.oracle.committed_by(A)[tombstone.key] = None
    writes.replacing(world.oracle, A, PATH, world.nodes[A].store.files[PATH], record)
    assert any("replaced its user's own file" in line for line in world.oracle.violations) == is_violation


def test_replacing_a_readers_file_before_its_conflict_copy_is_committed():
    world = start()
    oracle = world.oracle
    record = write(world, B, OLD)
    oracle.fleet = replace(oracle.fleet, kinds=tuple(replace(kind, publishers=("x",)) for kind in oracle.fleet.kinds))
    world.nodes[A].watcher.user_writes(PATH, NEW, 1_000)
    own = replace(record, origin=A, digest=NEW)
    oracle.conflict_copies[own.key] = set_apart(own, A)
    writes.replacing(oracle, A, PATH, world.nodes[A].store.files[PATH], record)
    assert "replaced its user's own file" in found(world)


def test_deleting_a_spare_file_although_no_user_removed_the_other():
    world = start()
    write(world, A, OLD)
    node = world.nodes[B]
    spare = node.blobstore.keep(OLD, 1_000, world.schedule.now_ms)
    node.store.remove(PATH)
    node.watcher.user_writes("other", OLD, 1_000)
    node.watcher.user_removes("other")
    deletions.unlinking(world.oracle, B, [spare])
    assert "evicted its copy" in found(world)


@pytest.mark.parametrize("is_rescued", [False, True])
def test_deleting_a_rescued_or_a_live_file_as_spare(is_rescued):
    world = start()
    write(world, A, OLD)
    write(world, A, OLD, "models/b.pth")
    node = world.nodes[B]
    first, second = node.disk.catalog.places(OLD)
    if is_rescued:
        node.watcher.user_removes_replica(first)
        for path in node.store.paths_of(OLD):
            node.store.remove(path)
        second = node.blobstore.keep(OLD, 1_000, world.schedule.now_ms)
    else:
        node.watcher.user_removes(first.path)
    deletions.unlinking(world.oracle, B, [second])
    assert "evicted its copy" in found(world)


@pytest.mark.costly
def test_an_excluded_node_that_calls_a_replica_its_users_file():
    world = start(5)
    record = write(world, A, OLD)
    source = world.nodes["node-04"].blobstore.keep(OLD, 1_000, world.schedule.now_ms)
    writes.publishing(world.oracle, "node-04", Publish(1, (Publication(record, None, source=source),)))
    assert "is excluded from sync" in found(world)


@pytest.mark.parametrize("is_running", [False, True])
def test_retracting_the_holding_of_a_persistent_host(is_running):
    world = start()
    record = write(world, A, OLD)
    if is_running:
        world.nodes[A].disk.catalog.apply([Batch(forget_records=(record.key,))])
    else:
        world.nodes[B].vanish()
    held = next(each for each in world.nodes[A].disk.catalog.holdings(OLD) if each.node == B)
    retraction = held._replace(seq=held.seq + 1, present=False)
    world.oracle.committed(A, Batch(Rows(holdings=(retraction,))))
    traffic._check_holding(world.oracle, A, retraction)
    assert "never committed" in found(world)


def test_lasting_garbage_blocks_a_release(monkeypatch):
    world = start()
    monkeypatch.setattr(world.verdict, "_abandoned_uploads", lambda node: ["an upload is left"])
    world.settle()
    assert list(world.oracle.failures) == [Failure.GROWTH]


@pytest.mark.slow
def test_gossip_that_reaches_nobody(monkeypatch):
    world = build_case(Case("swarm", 1, operations=0))
    world.run()
    node = world.verdict.living()[0]
    monkeypatch.setattr(type(node.core.rumors.subscriptions), "forwards", lambda *_: False)
    assert "do not reach" in "".join(world._unconverged())
