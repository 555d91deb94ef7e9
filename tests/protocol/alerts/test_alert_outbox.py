"""Which sender delivers a notice, and when."""

from dataclasses import replace

from protocol.alerts.outbox import KEPT_MAX, RECOVERY_MS, RETRY_AFTER_MS_MAX, TAKEOVER_MS, Outbox
from protocol.alerts.records import Sent, after
from protocol.alerts.values import Alert, Event, Key, Notice, Observation, new_alert

FULL = new_alert(Event.HOLDER_FULL, "c", "c is nearly full")
FAILED = new_alert(Event.RUN_FAILED, "run7", "run7 has failed", "first")
NOTHING = Observation()


def sent_by(node: str, alert: Alert, is_recovery: bool = False) -> dict[Key, Sent]:
    return {alert.key: replace(after(Notice(alert, is_recovery), None, node), stamp=1)}


def outbox_with(*alerts: Alert, has_peers: bool = True) -> Outbox:
    outbox = Outbox("b")
    outbox.update(Observation(list(alerts)), {}, "ab", has_peers, 0)
    return outbox


def test_a_later_sender_waits_its_turn_and_longer_while_another_is_delivering() -> None:
    outbox = outbox_with(FULL, FAILED)
    assert (outbox.next(0, 0), outbox.next(1, TAKEOVER_MS - 1)) == (Notice(FULL), None)
    assert outbox.next(1, TAKEOVER_MS) == Notice(FULL)
    outbox.update(Observation([FULL, FAILED]), sent_by("a", FULL), "ab", True, 10_000)
    assert (outbox.next(1, TAKEOVER_MS), outbox.next(1, 10_000 + TAKEOVER_MS)) == (None, Notice(FAILED))


def test_a_recovery_is_left_to_the_sender_of_its_alert_while_that_works() -> None:
    for sender, deciding, rank, is_due in (("a", "ab", 0, False), ("a", "b", 0, True), ("b", "ab", 1, True)):
        outbox = Outbox("b")
        outbox.update(NOTHING, sent_by(sender, FULL), deciding, True, 0)
        assert outbox.next(rank, RECOVERY_MS - 1) is None
        assert outbox.next(rank, RECOVERY_MS) == (Notice(FULL, is_recovery=True) if is_due else None)


def test_an_undecided_moment_delays_a_recovery_but_does_not_restart_its_wait() -> None:
    outbox, undecided = Outbox("b"), Observation(undecided={FULL.key})
    for seen, now_ms, is_due in ((NOTHING, 0, False), (undecided, RECOVERY_MS, False), (NOTHING, RECOVERY_MS, True)):
        outbox.update(seen, sent_by("b", FULL), "ab", True, now_ms)
        assert (outbox.next(0, now_ms) is not None) == is_due


def test_a_condition_is_sent_again_after_its_recovery_but_one_failure_is_not() -> None:
    outbox = Outbox("b")
    outbox.update(Observation([FULL, FAILED]), sent_by("a", FULL, True) | sent_by("a", FAILED, True), "ab", True, 0)
    assert (len(outbox), outbox.next(0, 0)) == (1, Notice(FULL))


def test_a_condition_that_is_over_stays_unless_another_sender_handled_it_or_this_one_was_cut_off() -> None:
    for has_peers, sent, count in ((True, {}, 2), (False, {}, 1), (True, sent_by("a", FULL, True), 1)):
        outbox = outbox_with(FULL, FAILED, has_peers=has_peers)
        outbox.update(NOTHING, sent, "ab", True, 1_000)
        assert len(outbox) == count


def test_a_crash_loop_does_not_fill_the_outbox() -> None:
    outbox = Outbox("b")
    for attempt in range(50):
        outbox.update(Observation([replace(FAILED, occurrence=str(attempt))]), {}, "ab", True, attempt)
    assert len(outbox) == KEPT_MAX + 1


def test_a_failure_is_retried_later_and_behind_the_other_notices() -> None:
    outbox = outbox_with(FULL, FAILED)
    outbox.failed(Notice(FULL), 0, 0)
    assert (outbox.next(0, 1_999), outbox.next(0, 2_000)) == (None, Notice(FAILED))
    outbox.failed(Notice(FAILED), 10**12, 2_000)
    assert (outbox.next(0, RETRY_AFTER_MS_MAX), outbox.next(0, RETRY_AFTER_MS_MAX + 2_000)) == (None, Notice(FULL))
