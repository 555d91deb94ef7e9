"""The rules for alerts that the scenario `alerts` does not reach."""

import json
from dataclasses import dataclass, field, replace

import pytest

from protocol.alerts import reports
from protocol.alerts.lag import DatabaseLag, LagReport
from protocol.alerts.monitor import Monitor
from protocol.alerts.records import RENEWED, Role, own_report
from protocol.alerts.sender import Sender
from protocol.alerts.values import Event, Inputs, Notice, Problem, Thresholds
from protocol.errors import NO_REASON
from protocol.events import Declare
from protocol.fleet import Fleet, Host, Routing
from protocol.run_states import FAILED, FINISHED, INTERRUPTED, RUNNING
from protocol.runs.health import Attempt, Protection, RunHealth
from protocol.runs.reports import Point
from protocol.scope import Access, GuestScope
from protocol.streams.lease_record import LEASES, Lease
from tests.support.core.cores import NOW, Bench, record
from tests.support.core.guests import visit


def health(state: str, seen_ms: int = NOW, node: str = "alpha") -> RunHealth:
    attempt = Attempt(1, "t", node, 0, "", state, 1, NOW, seen_ms, None, None, 0, ())
    rest = (None, None, Protection.PROTECTED, 0, NO_REASON, False, "", 0, 1, (attempt,))
    return RunHealth("run7", state, node, "t", 1, seen_ms, *rest)


@dataclass
class Lone:
    """A sender without peers, which is also its own timer and its source of runs."""

    host: Host = field(default_factory=lambda: Host("alpha"))
    routing: Routing = field(default_factory=Routing)
    runs: list[RunHealth] = field(default_factory=list)
    has_disk: bool = True
    poll_ms = 100

    def __post_init__(self) -> None:
        self.bench = Bench(of=Fleet("test", self.routing, hosts={"alpha": self.host})).boot()
        view = self.bench.core.streams
        self.inputs = Inputs(Thresholds(machine_lost_ms=4_000, holder_full_ms=0), sends=True, suspects=())
        self.sender = Sender(view, self, self.inputs, Monitor(view, self.inputs, self))

    def recent(self) -> list[RunHealth]:
        return self.runs

    def now_ms(self) -> int:
        return self.bench.now_ms

    elapsed_ms = now_ms

    def sends(self, seconds: int = 10) -> list[tuple[Event, bool]]:
        """Return the event of each notice in some seconds, and whether it is a recovery."""
        notices: list[Notice] = []
        for _ in range(seconds):
            for event in self.sender.publish():
                if not self.has_disk:
                    break
                assert isinstance(event, Declare)
                self.bench.done(event)
            try:
                next(self.sender.poll())
            except StopIteration as end:
                if end.value is not None:
                    notices.append(end.value)
                    self.sender.conclude(end.value, None)
            self.bench.tick()
        return [(notice.alert.event, notice.is_recovery) for notice in notices]


def test_a_stray_file_is_announced_only_on_a_persistent_node() -> None:
    for is_ephemeral, notices in ((False, [(Event.FILES_UNPROTECTED, False)]), (True, [])):
        lone = Lone(Host("alpha", ephemeral=is_ephemeral))
        lone.inputs.own = [Problem(Event.FILES_UNPROTECTED, "alpha", "nohup.out", "spore risk", is_warning=True)]
        assert lone.sends(200) == notices


def test_a_run_that_finished_before_alerts_were_set_up_or_on_another_lone_machine_is_not_announced() -> None:
    assert Lone(runs=[health(FINISHED, NOW - 1)]).sends() == []
    assert Lone(runs=[health(FINISHED, node="earlier")]).sends() == []
    assert Lone(runs=[health(FINISHED)]).sends() == [(Event.RUN_FINISHED, False)]


def test_an_ephemeral_node_sends_nothing() -> None:
    node = Lone(Host("alpha", ephemeral=True), runs=[health(FAILED)])
    assert (node.sends(), own_report(node.bench.core.ctx).role) == ([], Role.OFF)


def test_a_sender_that_cannot_write_sends_each_alert_once() -> None:
    assert Lone(runs=[health(FAILED)], has_disk=False).sends() == [(Event.RUN_FAILED, False)]


def test_a_long_crash_loop_is_sent_once_and_has_not_recovered_when_it_starts_again() -> None:
    (attempt,) = health(FAILED).attempts
    earlier = tuple(replace(attempt, token=str(number)) for number in range(31))
    node = Lone(runs=[replace(health(RUNNING), attempts=(*earlier, replace(attempt, state=RUNNING)))])
    assert node.sends(30) == [(Event.RUN_FAILED, False)] * 4


def test_a_machine_that_returns_without_its_run_is_no_recovery() -> None:
    node = Lone(runs=[health(INTERRUPTED)])
    assert node.sends() == [(Event.RUN_MACHINE_LOST, False)]
    node.runs = [health(RUNNING)]
    assert node.sends() == []
    node.runs = [health(RUNNING, node.now_ms())]
    assert node.sends() == [(Event.RUN_MACHINE_LOST, True)]


def test_a_run_that_went_backwards_recovers_once_its_earlier_step_is_durable_again() -> None:
    node = Lone(runs=[replace(health(RUNNING), went_backwards="its step fell", is_durable_behind=True)])
    assert node.sends() == [(Event.RUN_WENT_BACKWARDS, False)]
    node.runs = [replace(health(RUNNING), is_durable_behind=True)]
    assert node.sends() == []
    node.runs = [health(RUNNING)]
    assert node.sends() == [(Event.RUN_WENT_BACKWARDS, True)]


def test_an_unseeded_run_is_sent_once_and_recovers_when_a_seeded_attempt_saves() -> None:
    node = Lone(runs=[replace(health(RUNNING), unseeded=True)])
    assert node.sends() == [(Event.RUN_UNSEEDED, False)]
    node.runs = [health(RUNNING)]  # the next attempt has not reached its training call
    assert node.sends() == []
    node.runs = [replace(health(RUNNING), unseeded=True)]
    assert node.sends() == []
    attempt = replace(health(RUNNING).attempts[0], saves=(Point("00000001", 1, node.now_ms()),))
    node.runs = [replace(health(RUNNING), attempts=(attempt,))]
    assert node.sends() == [(Event.RUN_UNSEEDED, True)]


def test_a_lost_host_counts_although_it_is_not_the_first_but_only_in_the_current_job() -> None:
    node = Lone(runs=[health(RUNNING)])

    def seat(host: int, origin: str, state: str, note: object) -> None:
        meta = Lease(state, "t", note=json.dumps(note)).meta()
        node.bench.has(record(f"{LEASES}run7/seat-{host}", 0, origin, node.now_ms(), meta=meta))

    seat(0, "alpha", RUNNING, {"attempt": "new"})
    seat(1, "beta", FINISHED, {"attempt": "new"})
    seat(2, "gamma", RUNNING, {"attempt": "old"})
    seat(3, "gamma", RUNNING, {"attempt": []})
    seat(4, "gamma", RUNNING, "no object")
    assert node.sends() == []
    for origin, state in (("beta", RUNNING), ("alpha", INTERRUPTED)):
        seat(1, origin, state, {"attempt": "new"})
        assert node.sends() == [(Event.RUN_MACHINE_LOST, False)]
        seat(1, "alpha", RUNNING, {"attempt": "new"})
        node.runs = [health(RUNNING, node.now_ms())]
        assert node.sends() == [(Event.RUN_MACHINE_LOST, True)]


def test_a_holder_near_max_bytes_recovers_only_well_below_it() -> None:
    node = Lone(routing=Routing(max_bytes=100))
    for held_bytes, notices in ((89, []), (90, [False]), (86, []), (84, [True])):
        node.inputs.held_bytes = held_bytes
        assert node.sends() == [(Event.HOLDER_FULL, is_recovery) for is_recovery in notices]


def test_the_certificate_authority_is_watched_and_no_guest_may_read_or_write_the_records() -> None:
    node = Lone()
    node.inputs.authority_expires_ms = NOW + 86_400_000
    assert node.sends() == [(Event.CERTIFICATE_EXPIRING, False)]
    names = [key.name for key in node.bench.catalog.tables.records if key.name.startswith("spore/alert")]
    guest = Access("alpha", GuestScope(("*/*",), ("*/*",)), node.bench.fleet)
    assert len(names) == 2
    assert not any(guest.may_read(name) or guest.may_write(name) for name in names)


@pytest.mark.parametrize("code", [Event.NOT_DELIVERED, Event.DATABASE_LAGGING])
def test_a_reported_problem_is_sent_once_and_recovers(code: Event) -> None:
    node = Lone()
    fields = reports.encode([Problem(code, "alpha", "models/{best}.pth", "spore status")])
    node.bench.done(Declare(0, f"{RENEWED}/alpha", tuple(fields.items())))
    assert node.sends(node.inputs.thresholds.wait_ms(code) // 1000 + 10) == [(code, False)]
    node.bench.done(Declare(0, f"{RENEWED}/alpha"))
    assert node.sends(60) == [(code, True)]


def test_a_lag_is_reported_only_if_it_is_unexpected_and_the_cluster_can_have_the_copies() -> None:
    def is_reported(others: str, seconds: float, interval_seconds: float = 0, has_bucket: bool = False) -> bool:
        hosts = {name: Host(name) for name in ("alpha", *others)}
        view = Bench(of=Fleet("test", Routing(), hosts=hosts, min_copies_stated=True)).boot().core.streams
        report = LagReport()
        report.update(view, [DatabaseLag("watch/study/play.db", seconds, interval_seconds, "")], has_bucket)
        report.update(view, [], has_bucket)  # one snapshot is no recovery yet
        return bool(report.text)

    assert is_reported("bc", 61)
    assert is_reported("", 61, has_bucket=True)
    assert not is_reported("bc", 59)
    assert not is_reported("bc", 61, interval_seconds=60)
    assert not is_reported("b", 61)
    assert not is_reported("", 61)


def test_a_lone_home_sends_the_alerts_of_its_guests() -> None:
    node = Lone(runs=[health(INTERRUPTED, node="gpu1")])
    visit(node.bench, "gpu1")
    assert node.sends() == [(Event.RUN_MACHINE_LOST, False)]


def test_a_warning_that_becomes_an_error_is_sent_again_once() -> None:
    lone = Lone()
    sent = []
    for is_warning in (True, False, True, False):
        lone.inputs.own = [Problem(Event.HOLDER_FULL, "alpha", "full", "spore du", is_warning=is_warning)]
        sent.append(len(lone.sends()))
    assert sent == [1, 1, 0, 0]
