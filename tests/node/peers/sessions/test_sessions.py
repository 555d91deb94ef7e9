"""Tests sessions over real TLS: dialling, simultaneous dials, and the events at both ends."""

import asyncio
import random
from pathlib import Path

import pytest

from node.peers.pki.identity import Identity
from node.peers.sessions.session import CODE_DUPLICATE, CODE_TWIN, SessionLimits
from protocol.events import Challenged, DialFailed, Event, Received, SessionDown, SessionUp
from protocol.messages import Hello
from protocol.wire import codec as wire
from tests.support.components.net import Node, a_fixture, b_fixture, joined, run, until  # noqa: F401 - fixtures
from tests.support.components.sessions import QUICK, check_order, goodbye, hello_frame, is_up, kinds, raw_session


def dialling() -> list[str]:
    return [task.get_name() for task in asyncio.all_tasks() if task.get_name().startswith("dial-")]


@pytest.mark.costly
def test_a_dialled_session_comes_up_at_both_ends_and_carries_messages_both_ways_in_order(
    a: Identity, b: Identity
) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b, boot=7) as second:
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b") and is_up(second, "a"))
            assert isinstance(first.events[0], SessionUp)
            assert (first.events[0].hello.boot, first.events[0].hello.member.node) == (7, "b")
            for number in range(500):
                assert first.sessions.send("b", goodbye(number))
                assert second.sessions.send("a", goodbye(number))
            expected_at_first = [Received("b", goodbye(number)) for number in range(500)]
            expected_at_second = [Received("a", goodbye(number)) for number in range(500)]
            await until(lambda: len(first.events) == 501 and len(second.events) == 501)
            assert first.events[1:] == expected_at_first
            assert second.events[1:] == expected_at_second
            assert first.sessions.sent_bytes == second.sessions.received_bytes
            first.sessions.hangup("b", "enough")
            await until(lambda: SessionDown("b", "enough") == first.events[-1])
            await until(lambda: SessionDown("a", "the peer closed it: enough") == second.events[-1])

    run(story)


@pytest.mark.costly
def test_a_hangup_comes_after_everything_that_was_sent(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b) as second:
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b"))
            for number in range(1000):
                first.sessions.send("b", goodbye(number))
            first.sessions.hangup("b", "done")
            assert not first.sessions.send("b", goodbye(-1))
            await until(lambda: SessionDown("a", "the peer closed it: done") in second.events)
            assert [event for event in second.events if isinstance(event, Received)] == [
                Received("a", goodbye(number)) for number in range(1000)
            ]

    run(story)


@pytest.mark.main
@pytest.mark.system
def test_round_trips_are_measured(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a, session_limits=QUICK) as first, Node(b) as second:
            first.sessions.dial("b", second.address)
            await until(lambda: first.sessions.rtt_ms("b") is not None and second.sessions.rtt_ms("a") is not None)
            (facts,) = first.sessions.facts()
            assert facts.peer == "b"
            assert facts.dialled
            assert facts.rtt_ms is not None
            assert 0 < facts.rtt_ms < 30_000
            assert first.sessions.rtt_ms("nobody") is None

    run(story)


@pytest.mark.costly
@pytest.mark.parametrize("turn", range(12))
def test_when_both_dial_at_once_one_session_stays_and_both_ends_use_the_same(
    a: Identity, b: Identity, turn: int
) -> None:
    async def story() -> None:
        chance = random.Random(turn)
        async with Node(a) as first, Node(b) as second:
            dials = [lambda: first.sessions.dial("b", second.address), lambda: second.sessions.dial("a", first.address)]
            chance.shuffle(dials)
            for dial in dials:
                dial()
                await asyncio.sleep(chance.choice([0.0, 0.0, 0.002, 0.01, 0.03]))
            await until(lambda: is_up(first, "b") and is_up(second, "a"))
            await until(lambda: not dialling(), "the dials to end")
            await until(lambda: is_up(first, "b") and is_up(second, "a"))
            (at_first,), (at_second,) = first.sessions.facts(), second.sessions.facts()
            assert at_first.dialled != at_second.dialled
            # Messages now arrive, so both ends use the same session.
            assert first.sessions.send("b", goodbye(1))
            assert second.sessions.send("a", goodbye(2))
            await until(
                lambda: Received("b", goodbye(2)) in first.events and Received("a", goodbye(1)) in second.events
            )
        check_order(first.events)
        check_order(second.events)

    run(story)


def test_a_simultaneous_dial_from_the_larger_id_is_rejected(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b) as second:
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b"))
            async with raw_session(first, b) as crossing:
                await crossing.send_bytes(hello_frame())
                message = await crossing.receive()
                assert message.data == CODE_DUPLICATE
                assert "a's session is kept" in str(message.extra)
            assert kinds(first.events) == ["SessionUp"]

    run(story)


@pytest.mark.costly
def test_a_simultaneous_dial_from_the_smaller_id_replaces_the_session(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b) as second:
            second.sessions.dial("a", first.address)
            await until(lambda: is_up(second, "a"))
            async with raw_session(second, a) as crossing:
                await crossing.send_bytes(hello_frame("a"))
                assert isinstance(wire.decode(await crossing.receive_bytes()), Hello)
                await until(lambda: kinds(second.events) == ["SessionUp", "SessionDown", "SessionUp"])
                assert not second.sessions.facts()[0].dialled

    run(story)


@pytest.mark.costly
def test_a_restarted_peer_replaces_its_half_open_session(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b) as second:
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b"))
            async with raw_session(first, b) as reborn:
                await reborn.send_bytes(hello_frame(boot=2))
                assert isinstance(wire.decode(await reborn.receive_bytes()), Hello)
                await until(lambda: kinds(first.events) == ["SessionUp", "Challenged", "SessionDown", "SessionUp"])
                assert first.events[1:3] == [
                    Challenged("b", 2 << 20, 2),
                    SessionDown("b", "replaced by a new session"),
                ]
                assert first.sessions.send("b", goodbye(1))
                assert wire.decode(await reborn.receive_bytes()) == goodbye(1)

    run(story)


@pytest.mark.costly
def test_a_new_instance_is_rejected_and_logged_if_the_old_one_responds(a: Identity, b: Identity) -> None:
    why = "another machine runs as b and answers"

    async def story() -> None:
        async with (
            Node(a, turns_away=lambda event: why) as first,
            Node(b) as second,
            Node(b, boot=2) as copied,
        ):
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b"))
            copied.sessions.dial("a", first.address)
            await until(lambda: kinds(copied.events) == ["DialFailed"])
            assert copied.events == [DialFailed("a", f"the peer closed it: {why}")]
            assert [report.event for report in copied.reports] == ["refused-twin", "unreachable"]
            assert why in copied.reports[0].message
            assert kinds(first.events) == ["SessionUp", "Challenged"]
            assert first.sessions.send("b", goodbye(1))
            await until(lambda: Received("a", goodbye(1)) in second.events)

    run(story)


@pytest.mark.costly
def test_a_rejected_new_instance_leaves_the_old_session_up(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(b, turns_away=lambda event: "it answers") as second, raw_session(second, a) as older:
            await older.send_bytes(hello_frame("a", boot=1))
            await until(lambda: is_up(second, "a"))
            async with raw_session(second, a) as newcomer:
                await newcomer.send_bytes(hello_frame("a", boot=2))
                message = await newcomer.receive()
                assert (message.data, message.extra) == (CODE_TWIN, "it answers")
            assert is_up(second, "a")

    run(story)


@pytest.mark.costly
def test_a_new_instance_is_admitted_if_the_core_does_not_answer(a: Identity, b: Identity) -> None:
    async def story() -> None:
        limits = SessionLimits(challenge_seconds=0.1)
        async with Node(a, session_limits=limits) as first:
            first.sessions.admit = lambda *answer: None  # type: ignore[method-assign]
            async with raw_session(first, b) as older, raw_session(first, b) as reborn:
                for life, boot in ((older, 1), (reborn, 2)):
                    await life.send_bytes(hello_frame(boot=boot))
                    assert isinstance(wire.decode(await life.receive_bytes()), Hello)

    run(story)


@pytest.mark.costly
def test_a_dial_long_after_the_session_began_replaces_it_because_its_peer_must_have_lost_it(
    a: Identity, b: Identity
) -> None:
    async def story() -> None:
        async with Node(a, session_limits=SessionLimits(contest_seconds=0.0)) as first, Node(b) as second:
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b"))
            async with raw_session(first, b) as again:
                await again.send_bytes(hello_frame())
                await until(lambda: kinds(first.events) == ["SessionUp", "SessionDown", "SessionUp"])

    run(story)


def test_dialling_a_peer_that_has_a_session_does_nothing(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b) as second:
            first.sessions.dial("b", second.address)
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b"))
            first.sessions.dial("b", second.address)
            assert first.sessions.send("b", goodbye(1))
            await until(lambda: len(second.events) == 2)
            assert kinds(first.events) == ["SessionUp"]

    run(story)


def test_a_failed_dial_says_why_and_may_be_repeated_from_within_the_event(a: Identity, b: Identity) -> None:
    tries: list[Event] = []

    async def story() -> None:
        def again(event: Event) -> None:
            tries.append(event)
            if len(tries) < 3:
                first.sessions.dial("b", f"127.0.0.1:{free}")

        async with Node(a, on_event=again) as first:
            async with Node(b) as gone:
                free = gone.listener.port
            first.sessions.dial("b", f"127.0.0.1:{free}")
            await until(lambda: len(tries) == 3)

    run(story)
    assert all(isinstance(event, DialFailed) and "nothing listens there" in event.why for event in tries)


@pytest.mark.parametrize(
    ("address", "why"), [("nonsense", "write host:port"), ("", "write host:port"), ("127.0.0.1:0", "host:port")]
)
def test_an_unusable_address_is_a_failed_dial(a: Identity, address: str, why: str) -> None:
    async def story() -> None:
        async with Node(a) as first:
            first.sessions.dial("b", address)
            assert first.events == []  # never from within the call
            await until(lambda: first.events)
            (failed,) = first.events
            assert isinstance(failed, DialFailed)
            assert why in failed.why

    run(story)


def test_a_node_does_not_dial_itself(a: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first:
            first.sessions.dial("a", first.address)
            await until(lambda: first.events)
            assert "this node itself" in first.events[0].why  # type: ignore[union-attr]

    run(story)


@pytest.mark.costly
def test_a_node_other_than_the_dialled_one_receives_nothing(a: Identity, b: Identity, tmp_path: Path) -> None:
    c = joined(tmp_path / "c", a, "c")

    async def story() -> None:
        async with Node(a) as first, Node(b) as second, Node(c):
            first.sessions.dial("c", second.address)
            await until(lambda: first.events)
            (failed,) = first.events
            assert isinstance(failed, DialFailed)
            assert "the node expected at this address is 'c'" in failed.why
            assert second.events == []
            assert second.sessions.received_bytes == 0

    run(story)
