"""One of the threads that wait for a rate limit is always the timer."""

import threading
import time
from itertools import count
from types import SimpleNamespace

import pytest

from node.peers.content import throttle as module
from node.peers.content.throttle import Throttle
from protocol.links.egress import Flow
from tests.support.clusters.agents import GENEROUS_SECONDS

RATE = 1 << 20


def test_no_sender_is_left_waiting_when_each_wakes_late(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(module, "time", clock)
    throttle = Throttle(RATE)
    throttle.take(RATE // 4)  # more than a burst, so the senders get their turns one at a time
    senders = [threading.Thread(target=throttle.take, args=(RATE // 4, Flow(peer)), daemon=True) for peer in "abc"]
    for sender in senders:
        sender.start()
    while len(throttle.delayed_at) < len(senders):
        time.sleep(0.01)
    clock.monotonic = count(1).__next__
    for sender in senders:
        sender.join(GENEROUS_SECONDS)
    assert not any(sender.is_alive() for sender in senders)
