"""The scenario `runs` keeps its promises, and a long run with many crashes needs no more space than a short one."""

from random import Random

import pytest

from protocol.names import is_composite
from protocol.retention.watch_retention import KEEP_LAST
from simulations import run
from simulations.checks.runs import EXTRA_MAX
from simulations.workloads.programs import run_program
from simulations.workloads.run_attempts import End, Plan, Start
from simulations.workloads.run_directories import Layout
from tests.support.core.scripted_runs import SAVE_BYTES, play, scripted

pytestmark = pytest.mark.system
SEEDS = range(1, 17)


@pytest.mark.slow
def test_no_seed_breaks_a_rule_and_trainers_and_users_do_everything() -> None:
    reports = [run("runs", seed=seed) for seed in SEEDS]
    assert {report.reproduce: report.violations for report in reports if report.violations} == {}
    expected = {"run_succeeded", "run_ignores_checkpoint", "run_clears_directory", "run_save_torn", "run_name_reused"}
    expected |= {
        "run_watch_resumed",
        "run_protected",
        "run_held",
        "run_rolled_back",
        "run_tidied",
        "run_history_deleted",
    }
    assert expected - {hit for report in reports for hit, _ in report.bites} == set()


@pytest.mark.parametrize("scenario", ["runs-home", "runs-bucket"])
def test_runs_succeed_and_break_no_rule_with_one_member(scenario: str) -> None:
    # A guest with a fast clock deletes the run (110), or starts a term just as it is cut off (227).
    # The member replaces a guest's last retirement (1017), or cannot store an announcement (1073).
    reports = [run(scenario, seed=seed) for seed in (2, 110, 227, 1017, 1073)]
    assert [report.violations for report in reports if report.violations] == []
    assert "run_succeeded" in {hit for report in reports for hit, _ in report.bites}


def test_a_save_that_a_rollback_abandoned_may_expire_before_its_writer_returns() -> None:
    report = run("runs-home", seed=7131714561)
    assert (report.violations, "run_rolled_back" in dict(report.bites)) == ((), True)


def test_the_start_of_an_abandoned_attempt_stays_for_a_user_who_undoes_the_rollback() -> None:
    report = run("runs-bucket", seed=1014603227286)
    assert report.violations == ()
    assert dict(report.bites)["run_rolled_back"] >= 2


@pytest.mark.soak
def test_a_displaced_writer_may_return_after_two_attempts_that_failed_without_saving() -> None:
    report = run("runs-home", seed=715542112085)
    assert report.violations == ()
    assert "run_taken_over" in dict(report.bites)


@pytest.mark.parametrize("obeys_result", [True, False])
def test_late_saves_do_not_replace_the_directory_that_a_failed_attempt_flushed(obeys_result: bool, monkeypatch) -> None:
    if not obeys_result:
        monkeypatch.setattr("protocol.streams.order.result_of", lambda *_: None)
    monkeypatch.setattr("simulations.workloads.runs.SKIP_CHANCE", 0)
    monkeypatch.setattr("simulations.workloads.runs.CUT_MS", (30_000, 30_000))
    monkeypatch.setattr("simulations.workloads.run_attempts.LOG_CHANCE", 0)
    world = scripted(nodes=5)
    play(world, [Plan(Start.RESUMES, 20, End.IS_CUT_OFF, pause_ms=3_000), Plan(Start.RESUMES, 0, End.FAILS)])
    world.schedule.run_until(60_000)
    world.runs.judge(world.runs.nodes)
    assert "run_taken_over" in world.env.bites
    assert bool(world.oracle.violations) is not obeys_result
    assert ("the run had reached" in str(world.oracle.violations)) is not obeys_result


@pytest.mark.slow
def test_disk_use_and_rows_are_flat_over_1000_saves_and_50_attempts() -> None:
    mistakes = [
        Plan(Start.RESUMES, 20, End.LOSES_POWER),
        Plan(Start.IGNORES_CHECKPOINT, 20, End.TEARS_SAVE),
        Plan(Start.CLEARS_DIRECTORY, 20, End.FAILS),
        Plan(Start.RESUMES, 20, End.FAILS, "other"),
        Plan(Start.RESUMES, 20, End.SUCCEEDS),
    ]
    world, saves_max = scripted(), KEEP_LAST + EXTRA_MAX
    while world.env.bites.get("run_started", 0) < 50:
        play(world, mistakes)
        for node in world.nodes.values():
            records = node.disk.catalog.tables.records.values()
            of_snapshots = sum(is_composite(record.name) for record in records)
            # A crash can leave a spooled file without a record. The blob store's sweep of those is not simulated.
            orphans = [file.size for path, file in node.store.files.items() if node.disk.catalog.place(path) is None]
            assert len(orphans) < node.disk.boots
            assert node.store.used_bytes() - sum(orphans) < (saves_max + 1) * SAVE_BYTES
            assert of_snapshots <= 4 * saves_max
            # Each attempt leaves its epoch's retirement and its protections, until they expire after four months.
            assert len(records) - of_snapshots <= 10 + 3 * world.env.bites["run_started"]
    assert len({save for each in world.runs.rules.snapshots.values() for save in each.content.saves}) >= 1_000
    assert world.oracle.violations == []


@pytest.mark.parametrize("keeps_starts", [True, False])
def test_a_crash_loop_that_nothing_detects_leaves_the_good_save(keeps_starts: bool, monkeypatch) -> None:
    if not keeps_starts:
        monkeypatch.setattr("protocol.retention.watch_retention.starts_in", lambda *_: [])
    monkeypatch.setattr("simulations.workloads.runs.SKIP_CHANCE", 0)
    world = scripted()
    world.runs.layout = Layout(False, 1, SAVE_BYTES)
    play(world, [Plan(Start.RESUMES, 8, End.SUCCEEDS), *[Plan(Start.FAILS_TO_LOAD, 2, End.FAILS)] * 8])
    assert bool(world.oracle.violations) is not keeps_starts
    assert ("an attempt started from" in str(world.oracle.violations)) is not keeps_starts


@pytest.mark.usefixtures("public_rentals")
def test_an_undelete_on_a_node_that_is_cut_off_succeeds_only_once_the_next_attempt_will_know_it() -> None:
    world = scripted()
    play(world, [Plan(Start.RESUMES, 3, End.SUCCEEDS)])
    users, node = world.runs.users, world.runs.nodes[0]
    users.random = Random(1)  # this user undoes the deletion
    users._skip = lambda _: world.runs.cut_off(node)
    world.runs.random = Random(0)  # no other node is on its side
    run_program(node, users._delete_and_perhaps_undo(node))
    while "run_undeleted" not in world.env.bites:
        assert world.schedule.now_ms < 120_000
        world.schedule.run_until(world.schedule.now_ms + 100)
    assert sum(bool(each.core.streams.snapshots("watch/run7")) for each in world.runs.nodes) >= 2
    assert not run("runs", seed=341).violations


def test_the_start_of_an_attempt_stays_if_a_full_holder_has_room_again() -> None:
    assert run("runs-home", seed=462720510305).violations == ()
