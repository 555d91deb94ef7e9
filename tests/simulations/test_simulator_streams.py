"""The scenario `streams` keeps its promises, and its writers do everything that it claims to exercise."""

import pytest

from protocol.clock import stamp_ms
from protocol.events import Adopt
from protocol.fleet import Fleet, Host
from protocol.retention import rewrites
from protocol.streams.pruning import GRACE_MS
from simulations import Case, run
from simulations.scenarios import build_case
from simulations.workloads.options import Options
from simulations.workloads.policies import described
from simulations.workloads.sources import Database
from simulations.world import World

pytestmark = pytest.mark.system
SEEDS = (
    *range(1, 9),
    46,  # a snapshot stops being durable before its writer prunes
    67,  # a holder is restored from an old image, and its retraction is still on the way to the origin
    107,  # the holders on the other side of a partition delete parts that a writer still lists
    201,  # a node restarts twice with WAL entries whose files were lost with its root
    310,  # a writer rejoins after months with snapshots that were pruned meanwhile
    378,  # a deletion overlaps with the last snapshot, so that the writer ends in an empty epoch
    779,  # a frozen clock delays a final flush past the planned restart
    958,  # a writer rejoins after months, and knows only its unsent snapshots
    1338,  # a single node is replaced, and only its bucket has the snapshot
    2269,  # the only holder of a part has lost its root, and is offered the part again
)


@pytest.mark.slow
def test_no_seed_breaks_a_rule_and_writers_move_fork_restart_and_are_deleted() -> None:
    reports = [run("streams", seed=seed) for seed in SEEDS]
    assert {report.reproduce: report.violations for report in reports if report.violations} == {}
    expected = {"stream_continued", "stream_forked", "stream_restarted", "stream_deleted", "parts_inherited"}
    expected |= {"part_added_again", "snapshot_durable", "snapshot_awaited", "snapshot_backed_up"}
    assert expected - {hit for report in reports for hit, _ in report.bites} == set()


@pytest.mark.soak
@pytest.mark.usefixtures("public_rentals")
def test_a_single_nodes_former_database_can_be_adopted_from_its_bucket_days_after_its_disk(monkeypatch) -> None:
    assert not run("streams", seed=715542112137).violations
    monkeypatch.setattr("simulations.workloads.operators.is_stranded", lambda *_: False)  # nothing is reported
    world = build_case(Case("streams", 715542112137))
    world.run()
    assert ["has no copy" in str(violation) for violation in world.oracle.violations] == [True]
    (job,) = (job for job in world.writers.jobs if job.successor)
    node = job.node
    assert job.head in node.core.streams.snapshots(job.stream)
    assert node.core.streams.whole(job.head) is None

    node.crash(power=False)
    node.clock_offset_ms += 2 * GRACE_MS
    node.start()
    world.schedule.run_until(world.schedule.now_ms + 60_000)
    for record in world.oracle.documents[job.head.name]:
        assert world.oracle.in_bucket(record.digest)
        node.handle(Adopt(0, record, node.spool(record.digest, record.size)))
    world.schedule.run_until(world.schedule.now_ms + 120_000)

    view = node.core.streams
    (name,) = (name for name in view.names() if name.startswith(f"{job.stream}~"))
    copy = view.snapshots(name)[0]
    assert view.is_available(job.head)
    assert [part.digest for part in view.whole(copy)] == [part.digest for part in view.whole(job.head)]


@pytest.mark.slow
def test_the_snapshot_before_a_gradual_deletion_keeps_its_copies(monkeypatch) -> None:
    fullest = {}

    def with_fewer_cells(source, head):
        meta = described(source, head)
        if head is None or not isinstance(source, Database):
            return meta
        cells = dict(head.meta).get(rewrites.CELLS, 1_010) - 10
        if cells == 990:
            fullest[source] = head
        now_ms = stamp_ms(head.hlc)
        found = rewrites.losses(head, rewrites.Change(0, cells, 4_096), now_ms)
        return (*meta, (rewrites.CELLS, max(cells, 10)), *rewrites.meta_after(head, found, now_ms))

    monkeypatch.setattr("simulations.workloads.stream_writers.described", with_fewer_cells)
    monkeypatch.setattr("simulations.workloads.stream_writers.DELETION_CHANCE", 0)
    hosts = {name: Host(name, address=f"{name}:7946") for name in "abc"}
    world = World(Options(len(hosts), operations=0, players=1), Fleet("simulated", hosts=hosts), 1)
    world.run()
    assert world.oracle.violations == []
    (job,) = world.writers.jobs
    assert job.node.core.streams.is_durable(fullest[job.source])


def test_the_oracle_notices_a_part_that_vanishes_from_all_disks() -> None:
    for seed in SEEDS:  # the first one that ends with a kept snapshot
        world = build_case(Case("streams", seed, nodes=4, faults=()))
        world.run()
        rules = world.writers.rules
        if kept := [each for each in rules.snapshots.values() if each.promised and not each.released]:
            break
    assert world.oracle.violations == []
    for store in world.oracle.distinct_stores():
        for path in store.paths_of(kept[-1].digests[0]):
            store.remove(path)
    world.oracle.bucket.clear()
    rules.check()
    assert any(f"{kept[-1].name} was durable and is kept" in violation for violation in world.oracle.violations)
