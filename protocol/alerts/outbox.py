"""Decides which notice a sender delivers next, and when it tries again.

There is no leader. Every sender finds the same notices, and waits in proportion to its rank among the live senders. The
first one normally delivers a notice and records that, so the others drop it. If the first is dead, hung or cannot reach
the webhook, the second delivers it, without having to know why.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from protocol.alerts.records import Sent
from protocol.alerts.values import HAPPENINGS, Alert, Key, Notice, Observation
from protocol.backoff import backoff
from protocol.multimap import grouped
from protocol.values import Hlc, NodeId

DELIVERY_MS_MAX = 8_000
TAKEOVER_MS = 15_000  # for the sender before this one to catch up, deliver and gossip its record
RECOVERY_MS = 5_000  # a condition must stay away this long, because the rows that end it arrive in any order
RETRY_MS_MIN, RETRY_MS_MAX = 2_000, 60_000
RETRY_AFTER_MS_MAX = 600_000  # the longest pause that a receiver can ask for
KEPT_MAX = 4  # undelivered occurrences of one key; a crash loop has more
NOTICES_MAX = 10_000


@dataclass(slots=True)
class _Waiting:
    notice: Notice
    due_ms: int
    stamp: Hlc  # of the key's record at that time
    is_certain: bool  # it is delivered even if it is over by then
    is_own: bool = False  # the recovery from an alert of this node, which no other sender delivers
    failures: int = 0


class Outbox:
    """The notices that hold, or have happened, and are not known to be delivered."""

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self._waiting: dict[tuple[Key, str, bool], _Waiting] = {}
        self._recovered_ms: dict[Key, int] = {}  # when each open alert was first found to be over
        self._failures = 0
        self._retry_ms = 0
        self._others_stamps = 0  # their sum changes whenever another sender records a delivery
        self._others_ms = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def update(
        self, seen: Observation, sent: Mapping[Key, Sent], deciding: Collection[NodeId], has_peers: bool, now_ms: int
    ) -> None:
        """Compare the alerts with those that were sent.

        Senders can disagree, as in a partition. So that they do not answer each other without end, the recovery of an
        alert is left to its sender while that is among the `deciding` ones. A node without sessions may be the one
        that is cut off, so it forgets an undelivered condition that ends.
        """
        before, self._waiting = self._waiting, {}
        for waiting in _latest([each for each in before.values() if each.is_certain]):
            alert = waiting.notice.alert
            if _is_unsent(alert, sent) and (alert.event in HAPPENINGS or _stamp(alert, sent) == waiting.stamp):
                self._waiting[_identity(waiting.notice)] = waiting
        wanted = [Notice(alert) for alert in (*seen.past, *seen.alerts) if _is_unsent(alert, sent)]
        wanted += self._recoveries(seen, sent, deciding, now_ms)
        for notice in wanted[: NOTICES_MAX - len(self._waiting)]:
            alert, is_recovery = notice.alert, notice.is_recovery
            is_certain = not is_recovery and (has_peers or alert.event in HAPPENINGS)
            due_ms = self._recovered_ms[alert.key] + RECOVERY_MS if is_recovery else now_ms
            new = _Waiting(notice, due_ms, _stamp(alert, sent), is_certain)
            waiting = self._waiting[_identity(notice)] = before.get(_identity(notice), new)
            waiting.notice = notice  # its figures may have changed
            waiting.is_own = is_recovery and sent[alert.key].node == self._node and self._node in deciding
        stamps = sum([last.stamp for last in sent.values() if last.node != self._node])
        if stamps > self._others_stamps:
            self._others_ms = now_ms
        self._others_stamps = stamps

    def _recoveries(
        self, seen: Observation, sent: Mapping[Key, Sent], deciding: Collection[NodeId], now_ms: int
    ) -> list[Notice]:
        """An undecided moment does not restart the wait, because a run has one after each save."""
        holding = {alert.key for alert in seen.alerts}
        before, self._recovered_ms = self._recovered_ms, {}
        notices = []
        for key, last in sent.items():
            if not last.is_open or key in holding or (key in seen.undecided and key not in before):
                continue
            self._recovered_ms[key] = before.get(key, now_ms)
            if key not in seen.undecided and (last.node == self._node or last.node not in deciding):
                notices.append(Notice(last.alert, is_recovery=True))
        return notices

    def next(self, rank: int, now_ms: int) -> Notice | None:
        """Return the notice to deliver now. A sender of a later rank also waits while another one is delivering."""
        turn_ms = now_ms - rank * TAKEOVER_MS
        if now_ms < self._retry_ms:
            return None
        has_turn = not rank or self._others_ms <= turn_ms
        due = [
            waiting
            for waiting in self._waiting.values()
            if (waiting.due_ms <= now_ms if waiting.is_own else has_turn and waiting.due_ms <= turn_ms)
        ]
        # The fewest failures first, so that a notice which the receiver rejects does not block the others.
        return min(due, key=lambda waiting: (waiting.failures, waiting.due_ms)).notice if due else None

    def delivered(self, notice: Notice) -> None:
        self._waiting.pop(_identity(notice), None)
        self.retry_now()

    def failed(self, notice: Notice, retry_after_ms: int, now_ms: int) -> None:
        if (waiting := self._waiting.get(_identity(notice))) is not None:
            waiting.failures += 1
        pause_ms = backoff(RETRY_MS_MIN, RETRY_MS_MAX, self._failures)
        self._retry_ms = now_ms + max(pause_ms, min(retry_after_ms, RETRY_AFTER_MS_MAX))
        self._failures += 1

    def retry_now(self) -> None:
        self._failures = self._retry_ms = 0


def _identity(notice: Notice) -> tuple[Key, str, bool]:
    return notice.alert.key, notice.alert.occurrence, notice.is_recovery


def _is_unsent(alert: Alert, sent: Mapping[Key, Sent]) -> bool:
    last = sent.get(alert.key)
    if last is None or alert.occurrence not in last.occurrences:
        return True
    if last.was_warning and alert.severity == "error":
        return True
    return alert.event not in HAPPENINGS and not last.is_open


def _stamp(alert: Alert, sent: Mapping[Key, Sent]) -> Hlc:
    return sent[alert.key].stamp if alert.key in sent else 0


def _latest(waiting: list[_Waiting]) -> list[_Waiting]:
    by_key = grouped(waiting, lambda each: each.notice.alert.key)
    return [each for occurrences in by_key.values() for each in occurrences[-KEPT_MAX:]]
