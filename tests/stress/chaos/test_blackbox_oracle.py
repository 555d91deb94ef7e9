"""The oracle of the black-box test accepts correct histories and names each kind of violation."""

import shutil
import sqlite3
from collections.abc import Callable, Collection
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from tests.stress.blackbox import audit, faults, fingerprints
from tests.stress.blackbox.cluster import ISSUER, SLOTS
from tests.stress.blackbox.oracle import KEEP, MODEL_VERSIONS, Observation, Oracle, Rule, Version
from tests.stress.blackbox.run_history import EXTRA_MAX, AttemptResult, RunHistory, Snapshot
from tests.stress.blackbox.scenario import random_plan
from tests.stress.blackbox.tree_history import TreeHistory
from tests.stress.blackbox.workload import User
from tests.support.disks.folders import write_folder

pytestmark = [pytest.mark.main, pytest.mark.system]

NAME = "model/models/best.pth"
RUN = "checkpoint/checkpoints/run"


def judged(
    oracle: Oracle, fetched: dict[str, str], copies: int = 2, newest: str | None = None, made_room: Collection[str] = ()
) -> list[Rule]:
    """Judge a cluster in which `get` returns `fetched`, and in which `copies` remote disks have those contents."""
    disks = {f"machine-{number}": set(fetched.values()) for number in range(copies)}
    disks["a"] = set(fetched.values())  # the origin
    seen = Observation(fetched, {RUN: newest} if newest else {}, disks, older={NAME: ["second"]}, made_room=made_room)
    return [violation.rule for violation in oracle.judge(seen)]


def save_checkpoints(oracle: Oracle, count: int) -> list[Version]:
    return [oracle.wrote(f"{RUN}/step-{step}", "a", f"weights {step}", RUN) for step in range(count)]


@pytest.fixture
def oracle() -> Oracle:
    """Writer `a` saved three versions of NAME, and the second was acknowledged."""
    oracle = Oracle()
    _, second, _ = (oracle.wrote(NAME, "a", content) for content in ("first", "second", "third"))
    oracle.acknowledged([second], "safe")
    return oracle


@pytest.mark.parametrize(
    ("fetched", "expected"),
    [
        ({NAME: "second"}, []),
        ({NAME: "third"}, []),
        ({NAME: "first"}, [Rule.STALE]),
        ({NAME: "first", f"{NAME}~a": "second"}, [Rule.STALE]),
        ({"model/models/other.pth": "second"}, [Rule.LOST]),
        ({}, [Rule.LOST]),
    ],
)
def test_get_must_return_the_acknowledged_version_or_a_later_one(
    oracle: Oracle, fetched: dict[str, str], expected: list[Rule]
) -> None:
    assert judged(oracle, fetched) == expected


def test_a_version_that_was_never_acknowledged_may_be_lost() -> None:
    oracle = Oracle()
    oracle.wrote(NAME, "a", "first")
    assert judged(oracle, {}) == []


def test_a_late_acknowledgement_of_an_older_version_does_not_lower_the_expectation(oracle: Oracle) -> None:
    oracle.acknowledged([Version(0, NAME, "a", "first", machine="a")], "wait")
    assert Rule.STALE in judged(oracle, {NAME: "first"})


def test_a_version_of_another_writer_must_leave_a_conflict_copy(oracle: Oracle) -> None:
    oracle.wrote(NAME, "b", "foreign")
    assert judged(oracle, {NAME: "foreign"}) == [Rule.LOST]
    assert judged(oracle, {NAME: "foreign", f"{NAME}~a": "second"}) == []


def test_a_lost_manifest_allows_a_conflict_copy_only_of_a_version_that_was_not_yet_acknowledged(oracle: Oracle) -> None:
    oracle.history_lost(oracle.required())
    assert judged(oracle, {NAME: "first", f"{NAME}~a": "second"}) == [Rule.STALE]
    fourth = oracle.wrote(NAME, "a", "fourth")
    oracle.history_lost([fourth])
    oracle.acknowledged([fourth], "safe")
    assert judged(oracle, {NAME: "second", f"{NAME}~a": "fourth"}) == []
    assert judged(oracle, {NAME: "second"}) == [Rule.STALE]
    assert judged(oracle, {NAME: "first", f"{NAME}~a": "fourth"}) == [Rule.STALE]


def test_a_conflict_copy_does_not_excuse_a_missing_name(oracle: Oracle) -> None:
    oracle.wrote(NAME, "b", "foreign")
    assert judged(oracle, {f"{NAME}~a": "second"}) == [Rule.STALE]


def test_a_version_that_follows_another_writers_acknowledged_one_gets_the_name(oracle: Oracle) -> None:
    oracle.acknowledged([oracle.wrote(NAME, "b", "foreign")], "safe")
    assert judged(oracle, {NAME: "foreign", f"{NAME}~a": "second"}) == []
    assert judged(oracle, {NAME: "third", f"{NAME}~b": "foreign"}) == []  # it may have been ingested later
    assert Rule.STALE in judged(oracle, {NAME: "second", f"{NAME}~b": "foreign"})


@pytest.mark.parametrize(("later", "expected"), [(MODEL_VERSIONS - 1, [Rule.LOST]), (MODEL_VERSIONS, [])])
def test_an_acknowledged_model_stays_in_the_history(later: int, expected: list[Rule]) -> None:
    oracle = Oracle()
    first, *_, last = (oracle.wrote(NAME, "a", str(number)) for number in range(1 + later))
    oracle.acknowledged([first, last], "safe")
    assert judged(oracle, {NAME: last.fingerprint}) == expected


@pytest.mark.parametrize("command", [User.save_batch_and_wait, User.put])
@pytest.mark.parametrize(
    ("holders", "destroyed", "expected"),
    [("bc", "", []), ("b", "", [Rule.PREMATURE]), ("b", "d", []), ("", "d", [Rule.PREMATURE])],
)
def test_a_wait_for_two_copies_needs_two_remote_disks(
    tmp_path: Path, command: Callable[[User], None], holders: str, destroyed: str, expected: list[Rule]
) -> None:
    machines = {each: Mock(label=each, node=each, root=tmp_path, destroyed=each in destroyed) for each in "abcd"}
    machines["a"].disk = tmp_path
    cluster = Mock(oracle=Oracle(), machines=machines)
    cluster.disks.return_value = {holder: {fingerprints.of_bytes(b"data")} for holder in holders}
    with (
        patch("tests.stress.blackbox.workload.Project"),
        patch.object(User, "_content", return_value=b"data"),
        closing(User(cluster, machines["a"], 1)) as user,
    ):
        while not cluster.oracle.acknowledgements:  # some puts do not wait
            command(user)
    assert [violation.rule for violation in cluster.oracle.violations()] == expected


@pytest.mark.parametrize(("holders", "expected"), [("bc", []), ("ab", [Rule.UNDER_REPLICATED])])
def test_the_segments_of_a_database_need_two_remote_disks(holders: str, expected: list[Rule]) -> None:
    name, oracle = "game/a/play.db", Oracle()
    oracle.acknowledged([oracle.wrote(name, "a", "rows")], "safe")
    cluster = Mock(oracle=oracle, restored=lambda _, *without: "rows" if set(holders) - set(without) else None)
    disks = {machine: set[str]() for machine in "abcd"}
    seen = Observation({name: "rows"}, {}, disks, audit._spread(cluster, [name], disks))
    assert [violation.rule for violation in oracle.judge(seen)] == expected


def test_the_origin_and_one_remote_copy_are_too_few(oracle: Oracle) -> None:
    assert judged(oracle, {NAME: "second"}, copies=1) == [Rule.UNDER_REPLICATED]


@pytest.mark.parametrize(
    ("holder", "durable", "expected"),
    [("b", KEEP, []), ("b", KEEP - 1, [Rule.UNDER_REPLICATED]), ("a", KEEP, [Rule.UNDER_REPLICATED])],
)
def test_a_checkpoint_with_durable_successors_needs_one_remote_copy(
    holder: str, durable: int, expected: list[Rule]
) -> None:
    oracle = Oracle()
    oldest, *later = save_checkpoints(oracle, 1 + KEEP)
    oracle.acknowledged([oldest], "safe")
    disks = {machine: {version.fingerprint for version in later[:durable]} for machine in "abc"}
    disks[holder].add(oldest.fingerprint)
    seen = Observation({oldest.name: oldest.fingerprint}, {RUN: later[0].fingerprint}, disks)
    assert [violation.rule for violation in oracle.judge(seen)] == expected


@pytest.mark.parametrize(
    ("full", "written", "durable", "is_logged", "expected"),
    [
        ("b", KEEP, KEEP, True, []),
        ("a", KEEP, KEEP, True, [Rule.LOST]),
        ("b", KEEP - 1, KEEP, True, [Rule.LOST]),
        ("b", KEEP, KEEP - 1, True, [Rule.LOST]),
        ("b", KEEP, KEEP, False, [Rule.LOST]),
    ],
)
def test_a_full_holder_excuses_only_the_logged_deletion_of_a_checkpoint_that_was_superseded_by_then(
    full: str, written: int, durable: int, is_logged: bool, expected: list[Rule]
) -> None:
    oracle = Oracle()
    oldest, *later = save_checkpoints(oracle, 1 + written)
    oracle.acknowledged([oldest], "safe")
    oracle.disk_was_full(full)
    later.append(oracle.wrote(f"{RUN}/step-99", "a", "weights 99", RUN))
    fetched = {version.name: version.fingerprint for version in later[:durable]}
    assert judged(oracle, fetched, newest="weights 1", made_room=[oldest.name] * is_logged) == expected


@pytest.mark.parametrize(
    ("newest", "expected"), [(None, [Rule.STALE]), ("weights 0", [Rule.STALE]), ("weights 1", []), ("weights 2", [])]
)
def test_the_newest_checkpoint_is_not_older_than_an_acknowledged_one(newest: str | None, expected: list[Rule]) -> None:
    oracle = Oracle()
    checkpoints = save_checkpoints(oracle, 3)
    oracle.acknowledged(reversed(checkpoints[:2]), "safe")
    assert judged(oracle, {version.name: version.fingerprint for version in checkpoints}, newest=newest) == expected


def test_a_deleted_name_must_not_return(oracle: Oracle) -> None:
    oracle.deleted(NAME)
    assert judged(oracle, {}) == []
    assert judged(oracle, {NAME: "third"}) == [Rule.RESURRECTED]
    assert judged(oracle, {f"{NAME}~a": "third"}) == [Rule.RESURRECTED]


def test_an_uncertain_deletion_allows_both_outcomes(oracle: Oracle) -> None:
    oracle.deleted(NAME)
    oracle.possibly_deleted(NAME)
    assert judged(oracle, {}) == judged(oracle, {NAME: "third"}) == []


def test_a_recovered_name_must_have_content_that_a_user_has_adopted(oracle: Oracle) -> None:
    oracle.adopted(["found"])
    oracle.read("file/recovered-1", "found")
    assert oracle.violations() == []
    oracle.read("file/recovered-2", "first")
    oracle.read(NAME, "found")
    assert [violation.rule for violation in oracle.violations()] == [Rule.WRONG, Rule.WRONG]


def test_a_read_is_wrong_unless_a_user_wrote_that_content_under_that_name(oracle: Oracle) -> None:
    oracle.read(f"{NAME}~a", "first")
    oracle.read(NAME, "fourth")
    oracle.wrote(NAME, "a", "fourth")
    assert oracle.violations() == []
    oracle.read("model/models/other.pth", "first")
    oracle.read(NAME, "garbage")
    assert [violation.rule for violation in oracle.violations()] == [Rule.WRONG, Rule.WRONG]


def test_a_repeated_report_is_listed_once(oracle: Oracle) -> None:
    for _ in range(2):
        oracle.report(Rule.REAPPEARED, "data/1.npz on a")
    assert [str(violation) for violation in oracle.violations()] == ["reappeared: data/1.npz on a"]


def test_a_checkpoint_with_a_missing_file_has_another_fingerprint(tmp_path: Path) -> None:
    files = {fingerprints.CHECKPOINT_MARKER: b"{}", "optimizer.pt": b"moments"}
    assert fingerprints.of_path(write_folder(tmp_path, files)) == fingerprints.of_files(files)
    (tmp_path / "optimizer.pt").unlink()
    assert fingerprints.of_path(tmp_path) != fingerprints.of_files(files)


def test_a_database_is_identified_by_its_rows_unless_it_is_damaged(tmp_path: Path) -> None:
    rows = [bytes([number]) * 3000 for number in range(9)]
    with closing(sqlite3.connect(tmp_path / "whole.db")) as database, database:
        database.execute("CREATE TABLE games (id INTEGER PRIMARY KEY, moves BLOB)")
        database.executemany("INSERT INTO games (moves) VALUES (?)", [(row,) for row in rows])
    with shutil.copy(tmp_path / "whole.db", tmp_path / "cut.db").open("r+b") as file:
        file.truncate(8192)
    assert fingerprints.of_path(tmp_path / "whole.db") == fingerprints.of_rows(rows)
    assert str(fingerprints.of_path(tmp_path / "cut.db")).startswith("a damaged database")


def test_unfinished_and_discarded_files_are_not_copies(tmp_path: Path) -> None:
    paths = [".spore/staging/a/1", ".spore/quarantine/2", ".spore/trash/3", ".spore/versions/4", "games/5", "data/6"]
    write_folder(tmp_path, dict.fromkeys(paths, b"content"))
    found = fingerprints.below(tmp_path, skip=[tmp_path / "games"])
    assert sorted(path.name for path in found) == ["4", "6"]


def test_a_random_plan_depends_only_on_its_seed_and_uses_every_fault() -> None:
    plan = random_plan(seed=1, rounds=200)
    assert plan == random_plan(seed=1, rounds=200) != random_plan(seed=2, rounds=200)
    used = {fault for planned in plan for fault, _ in planned.faults}
    assert used == {*faults.PARTITIONS, *faults.OUTAGES, *faults.DAMAGE, faults.fill_disk}
    assert {planned.destroy for planned in plan} == {"", *SLOTS} - {ISSUER}


def test_a_restored_directory_must_be_at_least_as_new_as_its_last_acknowledgement() -> None:
    history = TreeHistory("project")
    for path, fingerprint in (("kept", "1"), ("kept", "2"), ("deleted", "3"), ("deleted", None)):
        history.changed(path, fingerprint)
    history.acknowledged()
    history.changed("later", "4")
    assert history.judge({"kept": "2"}) == history.judge({"kept": "2", "later": "4"}) == []
    restores = ({}, {"kept": "1"}, {"kept": "2", "deleted": "3"}, {"kept": "2", "later": "torn"})
    rules = [[violation.rule for violation in history.judge(tree)] for tree in restores]
    assert rules == [[Rule.LOST], [Rule.STALE], [Rule.RESURRECTED], [Rule.WRONG]]


@pytest.fixture
def restarted() -> RunHistory:
    """A run reached step 800, restarted from zero, and exited 0 at step 9."""
    history = RunHistory("run7")
    history.saved("good", 800)
    history.acknowledged("good")
    history.saved("unconfirmed", 900)
    for step in range(1, 10):
        history.saved(f"new {step}", step)
    history.ended(0, {"last.pt": "new 9"})
    return history


@pytest.mark.parametrize(
    ("current", "kept", "expected"),
    [
        ("new 9", ["new 9", "good"], []),
        ("new 9", ["new 9", "unconfirmed"], []),
        ("new 9", ["new 9", "new 8", "new 7"], [Rule.LOST]),
        ("good", ["new 9", "good"], [Rule.STALE]),
        ("new 9", ["new 9", "good", "torn"], [Rule.WRONG]),
        ("new 9", ["good", *(f"new {step}" for step in range(1, KEEP + EXTRA_MAX))], []),
        ("new 9", ["good", *(f"new {step}" for step in range(1, KEEP + EXTRA_MAX + 1))], [Rule.UNBOUNDED]),
    ],
)
def test_a_run_keeps_its_best_progress_and_its_result_within_the_bound(
    restarted: RunHistory, current: str, kept: list[str], expected: list[Rule]
) -> None:
    violations = restarted.judge({"last.pt": current}, [Snapshot(weights, [weights]) for weights in kept])
    assert [violation.rule for violation in violations] == expected


@pytest.mark.parametrize(("read", "expected"), [("new 9", []), ("torn", [Rule.WRONG]), ("", [Rule.STALE])])
def test_a_trainer_resumes_from_a_whole_save(restarted: RunHistory, read: str, expected: list[Rule]) -> None:
    assert [violation.rule for violation in restarted.judge_resumed(read, step=1)] == expected


@pytest.mark.parametrize(
    ("code", "files", "expected"),
    [
        (1, {"last.pt": "good", "train.log": "old"}, []),
        (1, {"last.pt": "good", "train.log": "new"}, [Rule.STALE]),
        (1, None, [Rule.STALE]),
        (75, {"last.pt": "good", "train.log": "old"}, [Rule.WRONG]),
        (75, {"last.pt": "new 1", "train.log": "new"}, [Rule.WRONG, Rule.STALE]),
    ],
)
def test_a_stopped_attempt_leaves_the_run_as_it_was(
    restarted: RunHistory, code: int, files: dict[str, str] | None, expected: list[Rule]
) -> None:
    required = AttemptResult(1, {"last.pt": "good", "train.log": "old"})
    violations = restarted.judge_attempt(required, AttemptResult(code, files))
    assert [violation.rule for violation in violations] == expected
    assert restarted.step_of_result() == 800


def test_an_acknowledged_file_needs_its_own_name(oracle: Oracle) -> None:
    assert judged(oracle, {"model/models/renamed.pth": "third"}) == [Rule.LOST]
