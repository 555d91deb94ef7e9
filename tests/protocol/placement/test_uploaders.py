"""Which node uploads a version to a bucket, when another takes over, and what it costs."""

from dataclasses import replace
from random import Random

import pytest

from protocol.fleet import LIVE, ExternalStorage
from protocol.maintenance.recommendations import Advice, priced, upload
from protocol.placement.backup import (
    ASKED_SECONDS,
    AT_ONCE,
    BACKLOG_SECONDS,
    DONE,
    DURABLE_SECONDS,
    FAILED,
    OPEN_SECONDS,
    OPEN_SECONDS_MAX,
    RUNNING,
    SILENT_SECONDS,
    TURN_SECONDS,
    Attempt,
    Due,
    Step,
    Uploader,
    Uploaders,
    attempt_of,
    can_upload,
    path_in,
    record_name,
    runner,
    step,
)
from tests.support.core.cores import record

MADE = record("model/models/a.pt", 5, "origin")
DUE = Due("mark", ["a", "b", "c"], 0.0)
NOW = 10_000


def test_holders_rank_by_price_then_persistence_then_origin() -> None:
    able = [Uploader("free", 0), Uploader("spot", 0.01, True), Uploader("origin", 0.01), Uploader("other", 0.01)]
    uploaders = Uploaders([*able, Uploader("unknown")])
    assert uploaders.of(MADE, ["unknown", "spot", "other", "origin"]) == ["origin", "other", "spot"]
    assert uploaders.of(MADE, ["unknown", "origin", "free"]) == ["free", "origin", "unknown"]
    assert uploaders.of(MADE, ["spot", "one without credentials"])[:2] == ["spot", "free"]
    assert Uploaders(()).of(MADE, ["origin"]) == []


def test_all_nodes_agree_and_non_holders_share_the_work() -> None:
    random, able, firsts = Random(1), [Uploader(f"n{number}") for number in range(9)], set()
    for number in range(200):
        made, holders = replace(MADE, hlc=number), [each.node for each in random.sample(able, number % 5)]
        found = Uploaders(able).of(made, holders)
        assert found == Uploaders(random.sample(able, 9)).of(made, holders[::-1])
        assert len({*found}) == 3
        firsts |= set() if holders else {found[0]}
    assert len(firsts) > 6


def steps(due: Due, *attempts: Attempt) -> str:
    """Return the steps of a, b, c and a node that is not an uploader."""
    said = {attempt.node: attempt for attempt in attempts}
    others = {node: {name: each for name, each in said.items() if name != node} for node in "abcx"}
    return " ".join(step(node, due, others[node], NOW).value for node in "abcx")


def test_one_uploads_and_the_others_follow_in_turn() -> None:
    assert steps(DUE) == "upload look look forget"
    assert steps(DUE._replace(waited_seconds=TURN_SECONDS)) == "upload upload look forget"
    assert steps(DUE._replace(waited_seconds=3 * TURN_SECONDS, own=True)) == "upload upload upload upload"


def test_a_working_uploader_is_replaced_only_if_it_is_silent_or_very_late() -> None:
    late, working = DUE._replace(waited_seconds=9 * TURN_SECONDS), Attempt("a", AT_ONCE, RUNNING, NOW)
    very_late = DUE._replace(waited_seconds=BACKLOG_SECONDS)
    assert steps(late, working) == "upload look look forget"
    assert steps(late, replace(working, at=NOW - SILENT_SECONDS)) == "upload upload upload forget"
    assert steps(very_late, working) == "upload upload look forget"
    assert steps(very_late._replace(asked_seconds=99), replace(working, sending=("mark",))) == "upload look look look"


@pytest.mark.parametrize(
    ("facts", "seconds"), [({"settled": False}, DURABLE_SECONDS), ({"still_open": True}, OPEN_SECONDS)]
)
def test_a_pending_or_open_version_waits_a_bounded_time(facts: dict[str, bool], seconds: float) -> None:
    due = DUE._replace(**facts)  # type: ignore[arg-type]
    assert steps(due) == "wait wait wait forget"
    assert step("a", due._replace(waited_seconds=seconds), {}, NOW) is Step.UPLOAD
    assert step("a", due._replace(asked_seconds=0), {}, NOW) is Step.UPLOAD


def test_a_log_that_keeps_changing_is_still_uploaded() -> None:
    due = DUE._replace(still_open=True, own=True)
    assert step("b", due._replace(behind_seconds=OPEN_SECONDS_MAX - 1), {}, NOW) is Step.WAIT
    assert step("b", due._replace(behind_seconds=OPEN_SECONDS_MAX), {}, NOW) is Step.UPLOAD


def test_a_node_with_a_waiting_user_briefly_defers_to_the_first_uploader_of_a_durable_version() -> None:
    assert steps(DUE._replace(asked_seconds=0)) == "upload look look look"
    assert steps(DUE._replace(asked_seconds=ASKED_SECONDS)) == "upload upload upload upload"
    assert steps(DUE._replace(asked_seconds=0, settled=False)) == "upload upload upload upload"


def test_only_nodes_that_report_reaching_the_bucket_count() -> None:
    said = Attempt("origin", AT_ONCE, RUNNING, NOW, sending=("1f", "2e"))
    assert attempt_of(replace(MADE, name=record_name("key", "origin"), meta=said.meta)) == said
    others = (None, replace(said, state=FAILED), replace(said, occurrence=60, state=DONE))
    assert [can_upload(each) for each in (said, *others)] == [True, False, False, False]


def test_the_cheapest_node_runs_a_scheduled_backup_and_an_expensive_one_takes_over() -> None:
    prices = {"a": 0.09, "b": 0.0, "c": None}
    assert {runner("key", due, due, "abc", [], prices) for due in range(60, 999, 60)} == {"b"}
    assert runner("key", 60, 60, "abc", [Attempt("b", 60, FAILED, 60)], prices) == "a"


@pytest.mark.parametrize(
    ("said", "name", "path"),
    [
        ({}, "spore-folder/checkpoint/checkpoints/s-1", "checkpoint/checkpoints/s-1"),
        ({}, "spore/pin/a/model/x", None),
        ({"kinds": ("npz",)}, "model/models/a.pt", None),
        ({"folder": "out/run"}, "output/out/run/x/y.txt", "x/y.txt"),
        ({"folder": "out/run"}, "output/out/run2/y.txt", None),
        ({"folder": "out/run"}, "spore-folder/run/out/run", "run"),
        ({"folder": "games"}, "game/origin/games/a.db", "origin/a.db"),
    ],
)
def test_a_bucket_takes_its_kinds_or_its_folder(said: dict[str, str], name: str, path: str | None) -> None:
    storage = ExternalStorage("s3://b", "p", LIVE, **said)  # type: ignore[arg-type]
    assert path_in(storage, replace(MADE, name=name), name.startswith("game/")) == path


def test_advice_shows_the_cost_and_a_cheaper_source() -> None:
    move, prices = Advice("copy", "n", "a", "t", "why"), {"a": 0.09, "b": 0.01, "c": None}
    assert priced(move, 10**11, prices) == replace(
        move, why="why; it costs 9.00, from b 1.00", cost=9.0, cheaper="b", cheaper_cost=1.0
    )
    assert priced(replace(move, source="b"), 10**11, prices).cheaper == ""
    assert priced(replace(move, source="c"), 10**11, prices).why == "why"
    assert upload(MADE, "s3://x", "b", prices, due=False) == []
    (found,) = upload(MADE, "s3://x", "a", prices, due=False)
    assert (found.cheaper, found.by_itself) == ("b", False)
