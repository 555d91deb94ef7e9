"""The scenario `shards` keeps its promises, its jobs do what it claims, and its oracle reads the disks."""

import pytest

from simulations import Case, run
from simulations.scenarios import build_case
from simulations.workloads import jobs
from tests.benchmarks.bench_simulated_shares import TIMES_MAX, measure

pytestmark = pytest.mark.system
SEEDS = range(1, 13)


@pytest.mark.slow
def test_no_seed_breaks_a_rule_and_jobs_die_resume_and_save_steps_again() -> None:
    reports = [run("shards", seed=seed) for seed in SEEDS]
    assert {report.reproduce: report.violations for report in reports if report.violations} == {}
    expected = {"host_destroyed", "job_destroyed", "job_died_mid_save", "job_restarted", "job_resized"}
    expected |= {"step_saved_again", "save_incomplete", "save_durable", "save_retired"}
    assert expected - {hit for report in reports for hit, _ in report.bites} == set()


@pytest.mark.slow
def test_the_best_progress_survives_jobs_that_start_from_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "FROM_ZERO_CHANCE", 0.8)
    hits: set[str] = set()
    for seed in SEEDS:
        world = build_case(Case("shards", seed, nodes=4, seconds=30, faults=()))
        world.jobs.runs = [jobs.Run("watch/run", 1)]
        world.run()
        assert world.oracle.violations == []
        hits |= set(world.env.bites)
    assert {"job_from_zero", "job_crash_loop", "job_rolled_back", "save_protected"} <= hits


def test_agents_that_miss_different_saves_of_one_directory_do_not_mix_them(monkeypatch: pytest.MonkeyPatch) -> None:
    for chance in ("DEATH_CHANCE", "TORN_CHANCE", "OUTAGE_CHANCE"):
        monkeypatch.setattr(jobs, chance, 0)
    monkeypatch.setattr(jobs, "INTERVAL_MS", (3_000, 3_000))
    world = build_case(Case("shards", 2, nodes=4, seconds=22, faults=()))
    world.jobs.runs = [watched := jobs.Run("watch/run", 2, is_counted=True)]

    def stop_agents() -> None:
        for host in watched.hosts:
            host.node.crash(power=False)
            world.schedule.after(8_500 if host.job.host else 11_500, host.node.start)

    world.schedule.after(4_000, stop_agents)
    world.run()
    assert world.oracle.violations == []
    assert world.jobs.rules.saves[-1] in world.jobs.rules.kept()


def test_the_oracle_notices_a_part_that_only_the_hosts_of_its_job_have() -> None:
    for seed in SEEDS:  # the first one that ends with a kept save
        world = build_case(Case("shards", seed, nodes=4, faults=()))
        world.run()
        if kept := world.jobs.rules.kept():
            break
    assert world.oracle.violations == []
    save = kept[-1]
    for store in (store for store in world.oracle.distinct_stores() if store not in save.stores):
        for path in store.paths_of(save.records[0].digest):
            store.remove(path)
    world.jobs.rules.check()
    assert any(f"{save.name} was durable and is kept" in violation for violation in world.oracle.violations)


def test_the_benchmark_measures_a_small_job() -> None:
    figures, violations = measure(hosts=2, holders=4, size=80 << 20)
    assert violations == []
    assert figures["sent / size"] == pytest.approx(2, rel=0.05)
    assert figures["busiest downlink"] <= TIMES_MAX * figures["bound"]
    assert figures["bound"] <= figures["first copy"] <= figures["reported durable"]
