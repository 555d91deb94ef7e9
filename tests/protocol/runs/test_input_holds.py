"""A member holds the inputs of a guest's run until that run has ended."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.holds import INPUT_LABEL
from protocol.retention.versions.retirements import is_held_version
from protocol.runs import input_holds, inputs
from protocol.runs.input_holds import SETTLED_MS, UNBEGUN_MS
from protocol.streams import holding
from protocol.streams.lease_record import LEASES, Lease
from protocol.values import Record
from tests.support.core.cores import record
from tests.support.core.histories import SCOPE, Run

MODEL = "model/best.pth"


def begun(has_majority: bool = True) -> tuple[Run, Record]:
    """Return a member whose guest has begun run7 with a model that it may only read."""
    run = Run(replace(SCOPE, read=("model/*",)))
    if has_majority:
        run.alpha.connect("beta")
    model = record(MODEL, 77)
    run.alpha.has(model)
    run.says("gpu1", f"{LEASES}run7", Lease("running", "0" * 16).meta())
    run.relays("gpu1", [inputs.declared("run7", [inputs.input_for(model)])])
    run.settle()
    return run, model


def is_held_after(run: Run, model: Record, ms: int) -> bool:
    run.wait(ms)
    run.alpha.compares(*run.view.members.sessions)
    run.post(input_holds.review(run.view))
    return is_held_version(run.view.ctx, model)


def ends(run: Run, state: str) -> None:
    run.wait()
    run.says("gpu1", f"{LEASES}run7", Lease(state, "0" * 16).meta())


def test_an_input_is_held_until_its_run_has_finished() -> None:
    run, model = begun()
    assert is_held_version(run.view.ctx, model)
    run.save(1)
    ends(run, "failed")
    assert is_held_after(run, model, 2 * UNBEGUN_MS)
    ends(run, "finished")
    assert not is_held_after(run, model, 1_000)


def test_half_of_the_nodes_release_no_hold() -> None:
    run, model = begun(has_majority=False)
    ends(run, "finished")
    assert is_held_after(run, model, 2 * SETTLED_MS)


def test_a_new_hold_waits_for_the_records_of_its_run() -> None:
    run, model = begun()
    ends(run, "finished")
    assert is_held_after(run, model, SETTLED_MS // 2)
    assert not is_held_after(run, model, SETTLED_MS)


def test_a_run_without_snapshots_gives_up_its_inputs_after_a_day() -> None:
    run, model = begun()
    ends(run, "failed")
    assert is_held_after(run, model, UNBEGUN_MS // 2)
    assert not is_held_after(run, model, UNBEGUN_MS)


def test_a_hold_that_another_node_releases_returns() -> None:
    run, model = begun()
    (hold,) = run.view.retirements.holds(MODEL)
    run.post([holding.released(hold)])
    run.settle()
    assert [(each.label, each.released) for each in run.view.retirements.holds(MODEL)] == [(INPUT_LABEL, False)]
    assert is_held_version(run.view.ctx, model)


def test_a_guest_cannot_have_a_version_held_that_it_may_not_read() -> None:
    run, _ = begun()
    secret = record("checkpoint/other/last.pt", 78)
    run.alpha.has(secret)
    run.wait()
    run.relays("gpu1", [inputs.declared("run7", [inputs.input_for(secret)])])
    run.settle()
    assert not is_held_version(run.view.ctx, secret)


@pytest.mark.costly
@given(st.lists(st.one_of(st.text(), st.integers(0, 9), st.text().map(f"{'a' * 64} model/{{}}".format)), max_size=20))
def test_malformed_inputs_are_left_out(values: list[str | int]) -> None:
    meta = tuple((f"input{number}", value) for number, value in enumerate(values))
    parsed = inputs.inputs_of(record(f"{LEASES}run7/inputs", 1, meta=meta))
    assert all(each.text() in values for each in parsed)
    assert inputs.inputs_of(record(f"{LEASES}run7/inputs", 1, meta=inputs.declared("run7", parsed).meta)) == parsed
