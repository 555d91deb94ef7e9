"""Tests what a member concludes about a guest's run from its snapshots and its writer's reports."""

from dataclasses import replace
from random import Random

import pytest

from node.agent.api.run_rows import health_facts
from node.agent.runs.messages import attention_of, problem_of
from protocol import events as e
from protocol.alerts.values import Event
from protocol.errors import NO_REASON, Code, Reason
from protocol.gossip.removed_nodes import revoked_name
from protocol.holds import Cause
from protocol.run_states import FAILED, FINISHED, INTERRUPTED, RUNNING
from protocol.runs import reports as run_reports
from protocol.runs.fit import Capacity, Resource, shortages, space_for, with_copies
from protocol.runs.health import RECENT_MS, STALL_MS_MIN, Protection, RunHealth, health_of, is_recent
from protocol.runs.progress import UPLOADING, Checkpoint, Progress, progress_of
from protocol.runs.reports import ATTEMPTS_MAX, Report, report_of, reports_of
from protocol.runs.tracking import Tracker
from protocol.streams import holding
from protocol.streams.lease_record import LEASES, Lease
from protocol.streams.trash import Deletion, line_deletion_name
from protocol.values import NO_DIGEST, Record
from protocol.wire.fields import META_BYTES_MAX
from simulations.fakes.alerts import run_names
from tests.support.core.cores import member
from tests.support.core.histories import HOLDERS, STREAM, Run

QUOTA = Reason(Code.LIMIT_EXCEEDED, "the quota is used up")


class Attempt:
    """A guest's attempt. Its tracker sees the member's snapshots, and the saves that it could not upload."""

    def __init__(self, run: Run, guest: str = "gpu1", token: str = "aaaaaaaa") -> None:
        self.run, self.guest, self.token = run, guest, token
        self.unsent: Checkpoint | None = None
        self.why = NO_REASON
        run.says(guest, LEASES + "run7", Lease(RUNNING, token).meta())
        began = Report(0, token, command="python train.py", started_ms=run.alpha.now_ms)
        self.tracker = Tracker.begin("run7", reports_of(run.view.ctx, "run7"), self._progress(), began)
        self.passes(1)

    def _progress(self) -> Progress:
        known = progress_of(self.run.view, "run7", self.run.view.is_durable)
        return replace(known, current=self.unsent or known.current)

    def passes(self, seconds: int, step_seconds: int = 1) -> None:
        for _ in range(seconds // step_seconds):
            self.run.wait(1_000 * step_seconds)
            self.tracker.observe(self._progress(), self.why, self.run.alpha.now_ms)
            self.run.relays(self.guest, filter(None, [self.tracker.due(self.run.alpha.now_ms)]))

    def saves(self, step: int, generation: int = 0) -> Record:
        self.unsent, self.why = None, NO_REASON
        index = self.run.save(step, self.guest, generation=generation)
        self.passes(3)
        return index

    def saves_unsent(self, step: int, why: Reason) -> None:
        self.unsent, self.why = Checkpoint(f"step-{step}", step, self.run.alpha.now_ms, 1_000, f"{step:08x}"), why
        self.passes(3)

    def ends(self, state: str, code: int) -> None:
        self.tracker.end(state, code, self.run.alpha.now_ms)
        self.passes(1)
        self.run.says(self.guest, LEASES + "run7", Lease(state, self.token, code).meta())

    def disappears(self) -> None:
        self.run.alpha.done(e.SessionDown(self.guest, "it was destroyed"))


def health(run: Run) -> RunHealth:
    found = health_of(run.view, "run7")
    assert found is not None
    return found


def steps(run: Run) -> tuple[int | None, int | None, Protection]:
    found = health(run)
    return found.current and found.current.step, found.durable and found.durable.step, found.protection


def test_a_member_shows_the_saves_of_a_guest_that_it_has_refused_until_one_is_accepted() -> None:
    attempt = Attempt(run := Run())
    attempt.saves(300)
    assert steps(run) == (300, 300, Protection.PROTECTED)
    attempt.saves_unsent(1300, QUOTA)
    assert steps(run) == (1300, 300, Protection.PENDING)
    attempt.passes(12)
    assert steps(run) == (1300, 300, Protection.AT_RISK)
    assert (health(run).why, health(run).why.code) == (QUOTA, Code.LIMIT_EXCEEDED)
    attempt.why = UPLOADING  # it offers the save again
    attempt.passes(4)
    assert health(run).why == QUOTA
    attempt.saves(1400)
    assert steps(run) == (1400, 1400, Protection.PROTECTED)
    assert run_names(run.view) == ["run7"]


def test_a_run_whose_every_save_was_refused_is_known_for_a_day_after_its_machine_is_gone() -> None:
    attempt = Attempt(run := Run())
    attempt.saves_unsent(100, QUOTA)
    attempt.passes(15)
    attempt.disappears()
    assert (health(run).state, *steps(run)) == (INTERRUPTED, 100, None, Protection.AT_RISK)
    assert "gpu1 is down" in health(run).why
    assert QUOTA in health(run).why
    run.wait(RECENT_MS)
    assert not is_recent(run.view, "run7")
    assert health_of(run.view, "run7") is None


def test_a_long_upload_is_a_risk_only_once_the_next_save_waits_too() -> None:
    attempt = Attempt(run := Run())
    attempt.saves(1)
    attempt.saves_unsent(2, UPLOADING)
    attempt.passes(1_200, step_seconds=60)
    assert steps(run) == (2, 1, Protection.PENDING)
    attempt.saves_unsent(3, UPLOADING)
    assert steps(run) == (3, 1, Protection.AT_RISK)
    assert "saves faster than gpu1 uploads" in health(run).why


def test_a_log_that_always_has_a_change_on_its_way_is_no_risk() -> None:
    tracker = Tracker("run7", Report(1, "aaaaaaaa", state=RUNNING))
    for now_ms in range(1_000, 100_000, 1_000):
        tracker.observe(Progress(True, behind_ms=now_ms, kept_ms=now_ms - 1_000), UPLOADING, now_ms)
        assert not tracker.report.behind_ms


def test_a_revoked_guest_is_at_risk_although_it_cannot_report_that() -> None:
    attempt = Attempt(run := Run())
    attempt.saves(1)
    attempt.disappears()
    assert health(run).protection is Protection.PROTECTED
    run.post([e.Declare(0, revoked_name("gpu1"), (("since", run.alpha.now_ms // 1000),))])
    assert (health(run).protection, health(run).why.code) == (Protection.AT_RISK, Code.REVOKED)


def test_a_save_that_has_lost_one_holder_is_still_the_durable_step() -> None:
    attempt = Attempt(run := Run())
    attempt.saves(5)
    attempt.ends(FINISHED, 0)
    run.alpha.loses(HOLDERS[0])
    run.alpha.tick(120_000)
    assert steps(run) == (5, 5, Protection.PENDING)
    assert health(run).why.code is Code.UNDER_REPLICATED


@pytest.mark.costly
def test_a_run_has_stopped_saving_only_when_it_is_overdue_by_its_own_rhythm() -> None:
    attempt = Attempt(run := Run())
    attempt.saves(1)
    attempt.passes(1_200, step_seconds=100)
    assert not health(run).stopped_saving
    attempt.saves(2)
    attempt.passes(3_500, step_seconds=100)
    assert not health(run).stopped_saving
    attempt.passes(STALL_MS_MIN // 1000, step_seconds=100)
    assert health(run).stopped_saving
    assert attention_of(health(run), run.alpha.now_ms).startswith("run7 has not saved for ")
    attempt.ends(FAILED, 1)
    assert not health(run).stopped_saving


def test_a_run_went_backwards_until_it_reaches_its_earlier_step() -> None:
    attempt = Attempt(run := Run())
    best = attempt.saves(500)
    attempt.saves(10)
    run.post([holding.declared(holding.protection(best, Cause.STEP_FELL, run.alpha.now_ms))])
    assert "step 500 is protected" in health(run).went_backwards
    assert health(run).is_durable_behind
    attempt.saves(500)
    assert not health(run).went_backwards
    assert not health(run).is_durable_behind


def test_a_run_went_backwards_although_its_directory_still_has_the_higher_step() -> None:
    attempt = Attempt(run := Run())
    best = attempt.saves(500)
    run.post([holding.declared(holding.protection(best, Cause.STEP_FELL, run.alpha.now_ms))])
    attempt.saves(500)  # the summary names the highest step, and not the new save
    assert "beside step 500" in health(run).went_backwards
    attempt.saves(510)
    assert not health(run).went_backwards


def test_a_run_that_started_over_went_backwards_until_it_passes_its_checkpoint() -> None:
    first = Attempt(run := Run())
    first.tracker.note_resumption("", started_over=True)
    first.saves(500)
    assert not health(run).attempts[0].started_over
    second = Attempt(run, token="bbbbbbbb")
    second.tracker.note_resumption("", started_over=True)
    second.passes(3)
    assert "started over" in health(run).went_backwards
    second.saves(510)
    assert not health(run).went_backwards


def test_a_run_went_backwards_once_two_attempts_in_a_row_have_only_repeated_work() -> None:
    run = Run()
    for token, repeats_work, is_alert in (
        ("a", True, False),
        ("b", False, False),
        ("c", True, False),
        ("d", True, True),
    ):
        attempt = Attempt(run, token=token * 8)
        attempt.tracker.note_repetition(repeats_work)
        attempt.saves(500)
        assert not health(run).went_backwards  # it may still get further
        attempt.ends(FAILED, 1)
        assert ("two attempts in a row" in health(run).went_backwards) == is_alert
    attempt = Attempt(run, token="e" * 8)
    assert health(run).went_backwards
    attempt.saves(510)
    assert not health(run).went_backwards


def test_the_first_attempt_of_an_unseeded_script_is_a_warning_while_it_runs() -> None:
    first = Attempt(run := Run())
    first.saves(100)
    assert problem_of(health(run), run.alpha.now_ms) is None
    first.tracker.note_resumption("", started_over=False, unseeded=True)
    first.tracker.note_resumption("train.py", started_over=False)
    first.passes(3)
    problem = problem_of(health(run), run.alpha.now_ms)
    assert problem is not None
    assert (problem.code, problem.severity) == (Event.RUN_UNSEEDED, "warning")
    assert problem.message.startswith("run7 will start over in a later attempt")
    assert "set a seed" in health_facts(health(run), True, run.alpha.now_ms)["unseeded"]
    first.ends(FAILED, 1)
    assert not health(run).unseeded
    Attempt(run, token="bbbbbbbb").saves(200)
    assert not health(run).unseeded


def test_each_attempt_has_its_steps_its_end_and_the_time_after_the_save_that_was_continued() -> None:
    first = Attempt(run := Run())
    first.saves(100)
    first.passes(120, step_seconds=60)
    first.saves_unsent(200, UPLOADING)
    first.disappears()
    second = Attempt(run, "gpu2", "bbbbbbbb")
    second.saves(300, generation=1)
    second.ends(FINISHED, 0)
    rows = [(a.number, a.node, a.state, a.exit_code, a.first_step, a.last_step) for a in health(run).attempts]
    assert rows == [(1, "gpu1", INTERRUPTED, None, None, 200), (2, "gpu2", FINISHED, 0, 100, 300)]
    lost = [attempt.lost_ms // 1000 for attempt in health(run).attempts]
    assert lost == [pytest.approx(124, abs=3), 0]


@pytest.mark.costly
def test_a_crash_loop_keeps_a_bounded_number_of_reports_and_a_deletion_hides_them() -> None:
    run = Run()
    run.save(1)
    for number in range(ATTEMPTS_MAX + 3):
        Attempt(run, token=f"{number:08x}").ends(FAILED, 1)
    assert [attempt.number for attempt in health(run).attempts] == list(range(4, ATTEMPTS_MAX + 4))
    run.post([e.Declare(0, line_deletion_name(STREAM, "first"), Deletion(STREAM, run.alpha.now_ms).meta())])
    assert health_of(run.view, "run7") is None


def test_a_checkpoint_that_was_in_the_directory_at_the_start_is_no_save_of_the_attempt() -> None:
    tracker = Tracker.begin("run7", [], Progress(), Report(0, "aaaaaaaa", started_ms=1), "step-7")
    tracker.observe(Progress(True, Checkpoint("step-7", 7, 5_000, 10, "00000007")), UPLOADING, 5_000)
    assert (tracker.report.resumed_step, tracker.report.points) == (7, ())


def record_of(meta: tuple[tuple[str, str | int], ...]) -> Record:
    return Record("name", 1, "gpu1", NO_DIGEST, NO_DIGEST, 0, meta=meta)


@pytest.mark.parametrize("seed", range(5))
def test_a_report_fits_into_a_record_and_keeps_its_first_and_its_durable_save(seed: int) -> None:
    random, now_ms = Random(seed), 1_750_000_000_000
    text = "".join(random.choices("é\x1b\udc80€<a\n", k=3_000))
    tracker = Tracker.begin("run7", [], Progress(), Report(0, "a" * 64, user=2**32, command=text, started_ms=now_ms))
    tracker.report = replace(tracker.report, edited=text, started_over=True, repeats_work=True, unseeded=True)
    saves: list[Checkpoint] = []
    for number in range(200):
        now_ms += random.randrange(1, 10**7)
        saves.append(Checkpoint("", random.randrange(10 ** random.randrange(1, 30)), now_ms, 1 << 50, f"{number:08x}"))
        tracker.observe(Progress(True, saves[-1], saves[min(number, 50)]), Reason(Code.DISK_FULL, text), now_ms)
        meta = tracker.report.meta()
        assert sum(len(f"{key}{value}".encode()) for key, value in meta) <= META_BYTES_MAX
    parsed = report_of(record_of(meta))
    assert parsed is not None
    assert (parsed.command + parsed.why).isprintable()
    assert all(parsed.point(saves[at].mark) for at in (0, 50, -1))


@pytest.mark.parametrize("seed", range(5))
def test_a_guest_cannot_break_a_member_with_a_malformed_report(seed: int) -> None:
    random, attempt = Random(seed), Attempt(run := Run())
    attempt.saves(1)
    values: list[str | int] = [-1, 0, 2**62, "", "\x1b[2J", "00000001,,9,9 x,1,1,1", "00000002,7,999999999,"]
    keys = [key for key, _ in replace(attempt.tracker.report, why=QUOTA, exit_code=1).meta() if key != "token"]
    for _ in range(40):
        meta = dict(attempt.tracker.report.meta()) | {key: random.choice(values) for key in random.sample(keys, 4)}
        run.says("gpu1", run_reports.declared("run7", attempt.tracker.report).name, tuple(meta.items()))
        found = health(run)
        assert "".join([found.why, *(each.command + each.state for each in found.attempts)]).isprintable()
        assert found.durable is not None
        assert found.durable.step == 1


def test_saves_are_compared_with_the_limit_the_link_the_space_and_the_quota() -> None:
    size, half_hour_ms = 105 * 10**9, 1_800_000
    assert not shortages(size, half_hour_ms, Capacity(100 * 10**6, 60 * 10**6, 2 * size, 2 * size))
    short = Capacity(50 * 10**6, 58 * 10**6, 2 * size - 1, 100 * 10**9)
    assert [each.resource for each in shortages(size, half_hour_ms, short)] == list(Resource)
    assert [each.resource for each in shortages(size, half_hour_ms, short, hosts=8)] == list(Resource)[2:]


def test_the_space_for_a_run_is_what_fits_with_all_its_copies_below_the_caps() -> None:
    assert [with_copies(spaces, 2) for spaces in ([100, 10], [100, 10, 10], [10, 10, 10])] == [10, 20, 15]
    run = Run()
    for node in HOLDERS:
        row = member(node, capacity_bytes=10**12, used_bytes=6 * 10**11)
        run.alpha.told(node, replace(row, seq=row.seq + 1))
    assert space_for(run.view, "run7", "alpha") == 10**11


def test_an_attempt_that_was_silent_for_a_while_is_reported_as_running_again() -> None:
    attempt = Attempt(run := Run())
    attempt.tracker.end(INTERRUPTED, None, run.alpha.now_ms)
    attempt.passes(3)
    assert [report.state for report in reports_of(run.view.ctx, "run7")] == [INTERRUPTED]
    attempt.tracker.resume()
    attempt.passes(3)
    assert [report.state for report in reports_of(run.view.ctx, "run7")] == [RUNNING]
