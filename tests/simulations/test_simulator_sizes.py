"""Trainings at real sizes over links of 150 ms, with disks that hold 3.5 saves."""

from dataclasses import replace

import pytest

from protocol.retention.space import headroom, held_saves
from protocol.transfers import pieces
from simulations.checks.headroom import TrainerDisk
from simulations.fakes import uplinks
from tests.support.core.cores import digest, private
from tests.support.core.trainings import GB, MB, ManyHosts, OneHost, Outcome, Training

pytestmark = pytest.mark.system
HALF_HOUR_MS = 30 * 60_000
GBIT = 125 * MB
# A guest sends each byte once, so its last file is durable only after one holder has forwarded it to the other. The
# holders' links are therefore at least ten times as fast as a trainer's.
SMALL_MODEL = Training(105 * GB, 48, HALF_HOUR_MS, uplink=10 * GBIT, holder_uplink=100 * GBIT)


@pytest.fixture(autouse=True)
def few_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Move each file in a few steps instead of thousands, which would take minutes of CPU."""
    monkeypatch.setattr(pieces, "PIECES", 4)
    monkeypatch.setattr(pieces, "PIECE_CHUNKS_MAX", 1 << 20)
    monkeypatch.setattr(uplinks, "PIECES", 4)


def check_every_save(training: Training, outcome: Outcome) -> None:
    assert (outcome.violations, outcome.out_of_space, outcome.given_up, outcome.staged_bytes) == ([], [], 0, 0)
    assert len(outcome.delays_ms) == training.saves
    assert max(outcome.delays_ms) <= 1.15 * training.bound_ms
    assert outcome.sent_bytes <= 1.01 * training.saves * training.save_bytes


@pytest.mark.slow
def test_a_guest_saves_105_gb_every_half_hour_for_a_day() -> None:
    check_every_save(SMALL_MODEL, OneHost(SMALL_MODEL).run())


@pytest.mark.slow
def test_a_member_sends_a_save_about_once_to_its_two_holders(monkeypatch: pytest.MonkeyPatch) -> None:
    """The holders share the pieces. With only four per file, both would ask the member for most of them."""
    monkeypatch.undo()
    monkeypatch.setattr(uplinks, "PIECES", 2)
    training = replace(SMALL_MODEL, saves=1, are_guests=False)
    outcome = OneHost(training).run()
    assert outcome.violations == []
    assert outcome.delays_ms[0] <= 1.15 * training.bound_ms
    assert outcome.sent_bytes <= 1.05 * training.save_bytes


@pytest.mark.slow
def test_history_gives_way_at_a_quota_of_three_and_a_half_saves() -> None:
    training = replace(SMALL_MODEL, saves=5, uplink=5 * GBIT, holder_saves=100, quota_bytes=367 * GB)
    check_every_save(training, OneHost(training).run())


@pytest.mark.slow
def test_eight_hosts_save_912_gb_until_the_holders_are_full() -> None:
    """Each holder stores half of a save. The third save also exceeds the default quota."""
    training = Training(912 * GB, 3, HALF_HOUR_MS, 5 * GBIT, 100 * GBIT, hosts=8, holders=4, holder_saves=3.5 / 2)
    check_every_save(training, ManyHosts(training).run())


@pytest.mark.soak
def test_eight_members_send_912_gb_about_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """As for one member, the holders can share a file only if it has its real number of pieces."""
    monkeypatch.undo()
    monkeypatch.setattr(uplinks, "PIECES", 2)
    training = Training(912 * GB, 1, HALF_HOUR_MS, 5 * GBIT, 100 * GBIT, hosts=8, holders=4, holder_saves=3.5 / 2)
    outcome = ManyHosts(replace(training, are_guests=False)).run()
    assert (outcome.violations, outcome.out_of_space, outcome.given_up, outcome.staged_bytes) == ([], [], 0, 0)
    assert outcome.delays_ms[0] <= 1.15 * training.bound_ms
    assert outcome.sent_bytes <= 1.05 * training.save_bytes


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [1, 2])
def test_an_uplink_that_carries_a_third_of_the_saves_wastes_little(hosts: int) -> None:
    training = replace(SMALL_MODEL, save_bytes=hosts * 105 * GB, saves=8, interval_ms=30_000, hosts=hosts, disk_saves=6)
    outcome = (OneHost if hosts == 1 else ManyHosts)(training).run()
    assert (outcome.violations, outcome.out_of_space, outcome.staged_bytes) == ([], [], 0)
    assert len(outcome.durable_ms) >= 3
    assert training.saves in outcome.durable_ms
    assert len(outcome.durable_ms) * training.save_bytes >= 0.85 * outcome.sent_bytes


@pytest.mark.slow(cases=["3.5-*"])
@pytest.mark.parametrize(("disk_saves", "durable"), [(3.5, [1, 3, 6]), (2.5, [6])])
def test_a_small_disk_behind_a_slow_uplink_costs_saves_and_not_the_trainer(
    disk_saves: float, durable: list[int]
) -> None:
    outcome = OneHost(replace(SMALL_MODEL, saves=6, interval_ms=30_000, disk_saves=disk_saves)).run()
    assert (outcome.violations, outcome.out_of_space, outcome.staged_bytes) == ([], [], 0)
    assert list(outcome.durable_ms) == durable
    assert outcome.given_up


def test_room_for_one_more_save_is_enough_under_a_hidden_quota() -> None:
    outcome = OneHost(replace(SMALL_MODEL, saves=5, interval_ms=15_000, has_hidden_quota=True)).run()
    assert (outcome.violations, outcome.out_of_space, list(outcome.durable_ms)) == ([], [], [1, 5])


@pytest.mark.main
def test_the_oracle_reports_a_save_that_is_given_up_although_the_next_one_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(headroom, "needed_bytes", lambda save_bytes, written_bytes=0: 10 * save_bytes)
    outcome = OneHost(replace(SMALL_MODEL, saves=2, interval_ms=30_000, disk_saves=6)).run()
    assert any("removed the last copy" in violation for violation in outcome.violations)


def test_the_oracle_reports_a_node_that_gives_up_the_save_that_it_is_uploading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(held_saves, "beyond_allowance", lambda saves, *_: headroom.in_order(saves)[1:])
    outcome = OneHost(replace(SMALL_MODEL, saves=3, interval_ms=15_000, disk_saves=6)).run()
    assert any("removed the last copy" in violation for violation in outcome.violations)


def test_the_oracle_lets_only_a_deleted_save_give_way() -> None:
    trainer = TrainerDisk(8 * GB, deleted={digest(1)})
    assert [trainer.may_give_up(private(1), free_bytes) for free_bytes in (9 * GB - 1, 9 * GB)] == [True, False]
    assert not trainer.may_give_up(private(2), 0)
