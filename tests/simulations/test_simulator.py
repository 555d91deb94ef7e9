"""Runs seeds through the simulator: no guarantee is broken under faults, and the cluster converges after healing."""

from math import log2

import pytest

from node.config import load_fleet
from simulations import SCENARIOS, Report, run
from simulations.scenarios import build
from simulations.workloads.script import InvalidCaseError
from tests.support.lengths import sampled
from tests.support.paths import ROOT

SEEDS_MAX = 60  # per scenario, until each of its faults has occurred
FAULTS = {  # by the scenario that triggers them soonest
    "crash": (
        "accepted_inline",
        "accepted_privatecopy",
        "accepted_referenced",
        "booted_with_pending",
        "clock_jumped",
        "crash_between_effects",
        "crash_in_commit",
        "crash_in_publish",
        "dial_failed",
        "found_without_history",
        "killed",
        "place_lost",
        "power_lost",
        "put_again",
        "stream_broken",
        "user_changed",
        "user_removed",
        "wal_tail_lost",
    ),
    "first-light": ("left", "partition_cut", "session_lost", "stream_stalled", "vanished", "wrong_bytes"),
    "disk-full": (
        "cap_reached",
        "commit_failed",
        "disk_full",
        "only_copy_above_cap",
        "publish_failed",
        "reserve_refused",
    ),
}


def assert_kept(report: Report) -> None:
    assert report.violations == (), f"{report.reproduce}: {report.violations}"
    assert report.lost == 0
    assert report.coverage == 1.0
    assert report.accepted >= 5, f"{report.reproduce} accepted next to nothing and proves nothing"


@pytest.mark.main
@pytest.mark.slow(cases=["crash-8", "disk-full-4"])
@pytest.mark.system
@pytest.mark.parametrize(("scenario", "seeds"), [("first-light", 5), ("crash", 8), ("disk-full", 4)])
def test_no_promise_is_broken_and_every_fault_occurs(scenario: str, seeds: int) -> None:
    """A run proves nothing about a fault that never occurred in it."""
    missing = set(FAULTS[scenario])
    for seed in range(1, SEEDS_MAX + 1):
        if seed > seeds and not missing:
            break
        report = run(scenario, seed=seed)
        assert_kept(report)
        missing -= set(dict(report.bites))
    assert sorted(missing) == []


@pytest.mark.soak
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize(
    ("scenario", "first", "last"),
    [("first-light", 101, 400), ("crash", 101, 200), ("disk-full", 101, 200), ("convergence", 101, 200)],
)
def test_many_more_seeds_break_no_promise(scenario: str, first: int, last: int) -> None:
    for seed in sampled(range(first, last + 1)):
        assert_kept(run(scenario, seed=seed))


@pytest.mark.system
def test_without_faults_records_spread_in_logarithmic_hops() -> None:
    report = run("convergence", seed=1)
    assert_kept(report)
    assert report.seconds_to_full <= 60
    assert report.hops <= 2 * log2(report.nodes)  # most records take about log2 n; none may take twice as many
    assert report.copies_per_node > 1


# Each id names the bug that the seed found. Changes to the code may stop a seed from reaching that bug.
@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize(
    ("scenario", "nodes", "seed"),
    [
        pytest.param("convergence", 6, 3, id="all nodes judge alike whether the newest version is durable"),
        pytest.param("first-light", None, 5, id="a superseded file left at its path is not taken for a new version"),
        pytest.param("convergence", 6, 2, id="names of two kinds that share a path do not push each other out"),
        pytest.param("crash", None, 7, id="an offer whose sender died does not keep its digests busy"),
        pytest.param("convergence", 6, 9, id="the same bytes from another node are kept by that node too"),
        pytest.param("crash", None, 2, id="holders repair what a living origin has lost"),
        pytest.param("disk-full", None, 8, id="own artifacts published while the manifest failed leave the WAL"),
        pytest.param(
            "disk-full", None, 10, id="a file that a scan failed to ingest stays pre-existing in the next scan"
        ),
        pytest.param("crash", None, 4, id="a published file whose record was not written is no new version"),
        pytest.param("crash", None, 58, id="a file that a shared-root peer has recorded is not ingested as new"),
        pytest.param("crash", None, 9, id="shared-root peers replace each other's replicas"),
        pytest.param("first-light", None, 107, id="a wait for a version that is superseded meanwhile is answered"),
        pytest.param("swarm", None, 1315, id="a file whose commit failed does not count as a copy"),
        pytest.param("swarm", None, 1376, id="an upload that failed does not keep its digest busy for an hour"),
        pytest.param("swarm", None, 49, id="a stamp that was logged but not committed is not reused"),
        pytest.param("swarm", None, 54, id="a stamp that outranks a version from a fast clock is not reused"),
        pytest.param("swarm", None, 12, id="a fetch continues after every source has sent wrong bytes once"),
        pytest.param("swarm", None, 100716, id="a node that had the content before a put may have deleted it"),
        pytest.param("swarm", None, 101118, id="a store behind NAT does not block replication"),
        pytest.param("swarm", None, 101751, id="a file displaced before its record arrived is still accounted for"),
        pytest.param("swarm", None, 101881, id="the copy of a newly discovered origin is not a receipt"),
        pytest.param("swarm", None, 101913, id="a machine restored from an old image reuses no sequence number"),
        pytest.param("swarm", None, 200493, id="a pending file that a shared-root peer displaced is not lost"),
        pytest.param("swarm", None, 201022, id="an overwritten file is not offered after its last copy is gone"),
        pytest.param("spot-storm", 61, 104, id="a file that its user deleted may be lost with its holders"),
        pytest.param("deletes", None, 2044, id="a second put that its restored machine lost is excused"),
        pytest.param("deletes", None, 3258, id="a WAL entry of another name does not guarantee the same content"),
        pytest.param("deletes", None, 2465, id="a record that only a rejoining node knew is forgotten"),
        pytest.param("deletes", None, 5434, id="an unrecorded file is new once its tombstone has expired"),
        pytest.param("deletes", None, 7450, id="deleted versions are dropped before their tombstone expires"),
        pytest.param("deletes", None, 8126, id="an old image does not guarantee a later put of the same content"),
        pytest.param("deletes", None, 2, id="a node with the content under another name is not a holder of this one"),
        pytest.param("deletes", None, 159, id="a node that reports having the content has committed the record"),
        pytest.param("deletes", None, 991, id="a file left unrecorded by a crash is new months later"),
        pytest.param("deletes", None, 10917, id="a file that a power loss restored is new months later"),
        pytest.param("deletes", None, 1260, id="a node that crashes while a session ends installs no new one"),
        pytest.param("swarm", None, 1301, id="a logged artifact is reported although its record cannot be committed"),
        pytest.param("swarm", None, 1336, id="a node that was offline does not know the puts that it missed"),
        pytest.param("swarm", None, 336, id="repair does not count a copy that is held under another name"),
        pytest.param("swarm", None, 358, id="a twice-restored machine with a slow clock reuses no sequence number"),
        pytest.param("swarm", None, 301421, id="an artifact that fits under no cap is reported as at risk"),
        pytest.param("disk-full", None, 100004, id="an ephemeral store does not replace full persistent stores"),
        pytest.param("swarm", None, 101442, id="a holding that only a lost shared-root peer announced does not count"),
        pytest.param("swarm", None, 100632, id="an excluded node publishes no artifacts of other nodes"),
        pytest.param("flaky-wan", None, 500014, id="a live but disconnected node need not know a record"),
        pytest.param("swarm", None, 2058, id="a version displaced just before a crash is found again"),
        pytest.param("swarm", None, 2103, id="a loss committed just before a crash is reported by the next start"),
        pytest.param("swarm", None, 2120, id="a receipt that could not be committed is requested again"),
        pytest.param("deletes", None, 42007, id="copies that all holders lost before reporting it are excused"),
        pytest.param("deletes", None, 30070, id="a version that only its restored machine knew no longer exists"),
        pytest.param("deletes", None, 20297, id="the newest version is published once the blocking file is replicated"),
        pytest.param("deletes", None, 2744, id="coverage is complete if everything was deleted"),
        pytest.param("deletes", None, 3939, id="copies that all holders lost at once are excused"),
        pytest.param("deletes", None, 2094, id="others may remember more of a machine than its old image does"),
        pytest.param("partition", None, 14, id="a silent fetcher does not block another one for minutes"),
        pytest.param("swarm", None, 911861, id="a cloned disk does not hide the holder that cannot be dialled"),
        pytest.param("swarm", None, 1200554, id="an image taken just before a put does not guarantee it"),
        pytest.param("swarm", None, 1301485, id="a conflict copy that is being dropped needs no replication"),
    ],
)
@pytest.mark.usefixtures("public_rentals")
def test_a_seed_that_found_a_bug_stays_clean(scenario: str, nodes: int | None, seed: int) -> None:
    assert_kept(run(scenario, nodes, seed))


# A seed that fails in `make nightly` or `make release-check` is pinned here.
@pytest.mark.ci
@pytest.mark.system
@pytest.mark.parametrize(
    ("scenario", "seed"),
    [
        pytest.param("streams", 998079, id="a node that is still dialling a holder starts no eviction"),
    ],
)
def test_a_seed_that_failed_a_long_check_stays_clean(scenario: str, seed: int) -> None:
    assert_kept(run(scenario, seed=seed))


@pytest.mark.costly
def test_a_cluster_from_a_hosts_file_can_be_simulated() -> None:
    hosts_file = ROOT / "distributed_hosts.yaml"
    report = run("first-light", seed=1, fleet=load_fleet(hosts_file), hosts="distributed_hosts.yaml")
    assert_kept(report)
    assert report.nodes == 9
    assert report.reproduce == "spore simulate first-light --hosts distributed_hosts.yaml --seed 1"


@pytest.mark.costly
def test_a_report_names_the_command_that_reproduces_it() -> None:
    report = run("convergence", 3, 7)
    assert report.reproduce == "spore simulate convergence --nodes 3 --seed 7"
    assert (report.scenario, report.nodes, report.seed) == ("convergence", 3, 7)


def test_an_unknown_scenario_is_refused_with_the_known_ones() -> None:
    with pytest.raises(InvalidCaseError, match="use one of first-light, convergence, crash, disk-full, "):
        run("no-such")
    assert list(SCENARIOS) == [
        *("first-light", "convergence", "crash", "disk-full", "partition", "spot-storm", "nfs-fleet"),
        *("deletes", "rolling-restart", "flaky-wan", "swarm", "checkpoints", "cleanups", "shared-files"),
        *("originals", "weights", "safety", "streams"),
        *("self-play", "old-fleet", "shards", "runs", "runs-home", "runs-bucket", "alerts", "broadcast", "rehearsal"),
    ]


@pytest.mark.parametrize("nodes", [0, 2, 10_001])
def test_a_count_of_nodes_that_cannot_be_simulated_is_refused(nodes: int) -> None:
    with pytest.raises(ValueError, match="use 3 to 10,000"):
        run("convergence", nodes)


def test_a_cluster_whose_agents_are_all_about_to_restart_has_not_converged() -> None:
    world = build("crash", nodes=3, seed=1)  # no agent has started
    assert world.verdict.unconverged() == [f"node-0{number} has not restarted yet" for number in range(3)]
