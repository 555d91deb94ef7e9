"""Tests that an agent from before 0.9.0 gets no session, and that both ends learn of the upgrade."""

import asyncio
import time

import aiohttp
import msgpack
import pytest

from node.peers.pki.identity import Identity
from node.peers.sessions.dialer import Unreached
from node.peers.sessions.session import CODE_REFUSED, SessionLimits
from protocol.effects import Report
from protocol.errors import Code
from protocol.events import SessionDown
from protocol.gossip.features import FEATURES
from tests.support.components.net import Node, a_fixture, b_fixture, run, until  # noqa: F401 - fixtures
from tests.support.components.sessions import hello_frame, is_up, kinds, raw_session

UPGRADE = "is older than 0.9.0: upgrade it to 0.9.0, then to the current release (docs/reference/upgrading.md)"
BRIEF = SessionLimits(old_refusal_seconds=0.1)
OF_0_7_0 = "batches forgetting guests replicas streams subscriptions"


def check_refused_once(node: Node) -> None:
    assert node.sessions.unreached.why["b"].code is Code.PEER_TOO_OLD
    assert node.sessions.unreached.refusing() == []  # that list makes a node ask its user to rejoin
    assert [report.message for report in node.reports] == [f"b cannot be reached: its agent {UPGRADE}"]


@pytest.mark.parametrize(
    "last_fields",
    [[], [True, True, "0.7.0", OF_0_7_0], [True, True, "0.8.0", " ".join(FEATURES)]],
    ids=["0.1.0", "0.7.0", "0.8.0"],
)
def test_an_old_agent_that_dials_is_refused(a: Identity, b: Identity, last_fields: list[object]) -> None:
    first_fields = msgpack.unpackb(hello_frame())[:8]
    old_hello = msgpack.packb(first_fields + last_fields)

    async def story() -> None:
        async with Node(a, session_limits=BRIEF) as node:
            began = time.monotonic()
            for _ in range(3):
                async with raw_session(node, b) as connection:
                    await connection.send_bytes(old_hello)
                    answer = await connection.receive()
                assert (answer.type, answer.data) == (aiohttp.WSMsgType.CLOSE, CODE_REFUSED)
                assert answer.extra == f"your agent {UPGRADE}"
            assert time.monotonic() - began >= 2 * BRIEF.old_refusal_seconds  # or it would dial without a pause
            assert node.events == []
            check_refused_once(node)

    run(story)


def test_an_old_agent_that_answers_a_dial_is_refused_until_it_is_upgraded(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node, Node(b) as old:
            upgraded_features = old.hello_features
            old.hello_features = OF_0_7_0
            node.sessions.dial("b", old.address)
            await until(lambda: SessionDown("a", f"the peer closed it: your agent {UPGRADE}") in old.events)
            await until(lambda: kinds(node.events) == ["DialFailed"])
            check_refused_once(node)

            node.sessions.dial("b", old.address)
            await asyncio.sleep(0.2)
            assert kinds(old.events) == ["SessionUp", "SessionDown"]  # the next dial waits

            old.hello_features = upgraded_features
            old.sessions.dial("a", node.address)
            await until(lambda: is_up(node, "b"))
            assert node.sessions.unreached.why == {}

    run(story)


def test_an_old_agent_that_can_dial_but_cannot_be_dialled_does_not_fill_the_log() -> None:
    reports: list[Report] = []
    unreached = Unreached(reports.append)
    for _ in range(3):
        unreached.too_old("b")
        unreached.failed("b", "127.0.0.1:1", "nothing listens there", "other")
    assert len(reports) == 2
