"""Circuit breakers open after three failures, back off exponentially, and always allow another try. Also progress."""

import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.peers.content.breakers import P2P_HTTP, CircuitBreakers
from node.peers.content.client import Job, UnreachableError
from node.peers.content.progress import CPU, DISK, LIMIT, NETWORK, STALLED_SECONDS, Meter, allowed_seconds
from node.peers.content.tls_socket import is_held_up
from protocol.effects import Fetch, Upload
from protocol.links.breakers import BREAKERS_MAX, TRY_MS_MAX, WAIT_MS_MAX, WAIT_MS_MIN, Breakers, Phase, wait_ms
from protocol.values import OfferItem
from tests.support.components.bulk_world import GENEROUS_SECONDS, Node, World, content_of, record_of, world_in

WAY = ("b", "p2p_http")


class Chance(Random):
    """Disables jitter, so that every wait has its maximum length."""

    def randrange(self, *bounds: int) -> int:  # type: ignore[override]
        return 0


def failed(breakers: Breakers, times: int, now_ms: int = 0) -> None:
    for _ in range(times):
        breakers.on_failure(*WAY, "it broke", now_ms, Chance())


def phase(breakers: Breakers, now_ms: int) -> Phase:
    return next((breaker.phase(now_ms) for key, breaker in breakers.all() if key == WAY), Phase.CLOSED)


def test_the_third_consecutive_failure_opens_the_breaker() -> None:
    breakers = Breakers()
    failed(breakers, 2)
    assert breakers.admits(*WAY, 0)
    failed(breakers, 1)
    assert not breakers.admits(*WAY, 0)
    assert phase(breakers, 0) is Phase.OPEN


def test_a_success_resets_the_failure_count() -> None:
    breakers = Breakers()
    failed(breakers, 2)
    breakers.on_success(*WAY)
    failed(breakers, 2)
    assert breakers.admits(*WAY, 0)


def test_breakers_of_different_routes_are_independent() -> None:
    breakers = Breakers()
    failed(breakers, 3)
    assert breakers.admits("b", "rsync", 0)
    assert breakers.admits("c", "p2p_http", 0)


def test_a_half_open_breaker_lets_one_try_through_and_no_second() -> None:
    breakers = Breakers()
    failed(breakers, 3)
    assert breakers.admits(*WAY, WAIT_MS_MIN)
    assert not breakers.admits(*WAY, WAIT_MS_MIN)
    assert phase(breakers, WAIT_MS_MIN) is Phase.HALF_OPEN
    breakers.on_success(*WAY)
    assert breakers.admits(*WAY, WAIT_MS_MIN)
    assert breakers.all() == []


def test_each_failed_try_doubles_the_wait_up_to_a_minute() -> None:
    breakers = Breakers()
    failed(breakers, 3)
    now, waits = 0, []
    for _ in range(9):
        waited = breakers.of(*WAY).until_ms - now
        waits.append(waited)
        now += waited
        assert breakers.admits(*WAY, now)
        failed(breakers, 1, now)
    assert waits == [min(WAIT_MS_MIN << n, WAIT_MS_MAX) for n in range(9)]


def test_an_unreported_try_does_not_block_the_route_forever() -> None:
    breakers = Breakers()
    failed(breakers, 3)
    assert breakers.admits(*WAY, WAIT_MS_MIN)
    assert breakers.admits(*WAY, WAIT_MS_MIN + TRY_MS_MAX)


def test_late_failures_do_not_extend_the_wait_of_an_open_breaker() -> None:
    breakers = Breakers()
    failed(breakers, 3)
    before = breakers.of(*WAY).until_ms
    failed(breakers, 10, now_ms=1)
    assert breakers.of(*WAY).until_ms == before


@pytest.mark.parametrize("trial", [False, True])
def test_a_new_session_admits_parallel_transfers_and_resets_the_backoff(trial: bool) -> None:
    breakers = Breakers()
    failed(breakers, 3)
    now = WAIT_MS_MIN if trial else 10
    assert breakers.admits(*WAY, now) == trial
    breakers.on_sign_of_life("b")
    assert all(breakers.admits(*WAY, now) for _ in range(4))
    failed(breakers, 3, now)  # of transfers that began before the restart
    assert breakers.of(*WAY).until_ms == now + WAIT_MS_MIN
    breakers.on_sign_of_life("c")
    assert not breakers.admits(*WAY, now)


def test_the_end_of_an_attempt_releases_a_trial_and_does_not_shorten_a_wait() -> None:
    breakers = Breakers()
    failed(breakers, 3)
    breakers.on_attempt_end(*WAY, 10)
    assert not breakers.admits(*WAY, 10)
    assert breakers.admits(*WAY, WAIT_MS_MIN)
    breakers.on_attempt_end(*WAY, WAIT_MS_MIN)
    assert breakers.admits(*WAY, WAIT_MS_MIN)
    breakers.on_attempt_end(*WAY, WAIT_MS_MIN)
    failed(breakers, 1, WAIT_MS_MIN)  # a result that follows the end still counts
    assert breakers.of(*WAY).until_ms == 3 * WAIT_MS_MIN


@pytest.mark.costly
def test_the_memory_of_failures_is_bounded() -> None:
    breakers = Breakers()
    for number in range(BREAKERS_MAX + 10):
        breakers.on_failure(f"n{number}", "p2p_http", "it broke", 0, Chance())
    assert len(breakers.all()) == BREAKERS_MAX


@pytest.mark.parametrize("waits", [0, 1, 5, 40, 10_000])
def test_jitter_shortens_the_wait_by_up_to_half(waits: int) -> None:
    full = min(WAIT_MS_MAX, WAIT_MS_MIN << min(waits, 16))
    seen = {wait_ms(waits, Random(seed)) for seed in range(50)}
    assert min(seen) > full // 2
    assert max(seen) <= full
    assert len(seen) > 10


@pytest.mark.costly
@given(
    st.lists(st.tuples(st.sampled_from(["fail", "succeed", "ask", "end", "hear"]), st.integers(0, 5_000)), max_size=60)
)
def test_a_try_is_allowed_within_a_minute_after_any_history(history: list[tuple[str, int]]) -> None:
    breakers, now = Breakers(), 0
    for what, later_ms in history:
        now += later_ms
        if what == "fail":
            breakers.on_failure(*WAY, "it broke", now, Random(now))
        elif what == "succeed":
            breakers.on_success(*WAY)
        elif what == "ask":
            breakers.admits(*WAY, now)
        elif what == "end":
            breakers.on_attempt_end(*WAY, now)
        else:
            breakers.on_sign_of_life("b")
    assert breakers.admits(*WAY, now + max(WAIT_MS_MAX, TRY_MS_MAX))


def test_an_open_breaker_reports_its_reason_and_remaining_time() -> None:
    now = [100.0]
    breakers = CircuitBreakers(lambda: now[0], Chance())
    assert breakers.admits("b", P2P_HTTP) == ""
    for _ in range(3):
        breakers.failed("b", P2P_HTTP, "b closed the connection")
    assert breakers.admits("b", P2P_HTTP) == (
        "b is not tried over p2p_http for 1 s after repeated failures: b closed the connection"
    )
    (fact,) = breakers.facts()
    assert fact == {
        "peer": "b",
        "transport": "p2p_http",
        "state": "open",
        "failures": 3,
        "retry_seconds": 1.0,
        "why": "b closed the connection",
    }
    now[0] += 1
    assert breakers.admits("b", P2P_HTTP) == ""
    breakers.succeeded("b", P2P_HTTP)
    assert breakers.facts() == []


# --- on the bulk path ---


def until(true: Callable[[], bool]) -> None:
    deadline = time.monotonic() + GENEROUS_SECONDS
    while not true():
        assert time.monotonic() < deadline, "it did not happen"
        time.sleep(0.01)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with world_in(tmp_path) as world:
        yield world


def stop_clock(node: Node) -> None:
    """Freeze the breakers' clock, so that an open breaker stays open however slowly the test runs."""
    node.breakers._clock_seconds = lambda: 100.0


def test_the_fourth_upload_to_an_unreachable_peer_is_not_attempted(world: World) -> None:
    near, far = world.node("a"), world.node("b")
    stop_clock(near)
    record = near.blobs.hold(content_of(1000))
    near.addresses["b"] = "127.0.0.1:1"
    for number in range(3):
        near.transfers.upload(Upload(number, "b", (OfferItem(record),)))
        assert "cannot be reached" in near.heard.upload_end(number + 1).error
    near.transfers.upload(Upload(3, "b", (OfferItem(record),)))
    assert "not tried over p2p_http" in near.heard.upload_end(4).error
    near.addresses["b"] = far.address
    near.breakers.on_sign_of_life("b")
    far.blobs.blobstore.reserve(4, [OfferItem(record)])
    far.server.inbox.expect("a", 4, [OfferItem(record)])
    near.transfers.upload(Upload(4, "b", (OfferItem(record),)))
    assert near.heard.upload_end(5).error == ""
    assert near.breakers.facts() == []


def test_an_upload_whose_connection_is_turned_away_counts_as_unreachable(world: World) -> None:
    """Otherwise its receiver would await it for two minutes, and refuse the same bytes from every other node."""
    near, _ = world.node("a"), world.node("b")
    record = near.blobs.hold(content_of(1000))
    with socket.create_server(("127.0.0.1", 0)) as crowded:
        crowded.settimeout(GENEROUS_SECONDS)
        near.addresses["b"] = f"127.0.0.1:{crowded.getsockname()[1]}"
        near.transfers.upload(Upload(1, "b", (OfferItem(record),)))
        connection, _ = crowded.accept()
        connection.close()
        assert near.heard.upload_end(1).unreachable


def half_open(node: Node) -> None:
    stop_clock(node)
    for _ in range(3):
        node.breakers.failed("b", P2P_HTTP, "it broke")
    node.breakers._clock_seconds = lambda: 110.0


def test_a_cancelled_trial_does_not_block_the_next_transfer(world: World) -> None:
    near, far = world.node("a"), world.node("b")
    half_open(near)
    record = near.blobs.hold(content_of(1000))
    far.blobs.blobstore.reserve(1, [OfferItem(record)])
    far.server.inbox.expect("a", 1, [OfferItem(record)])
    near.throttle.set_rate(64 << 10)
    near.throttle.take(10 << 20)  # exhausts the rate limit for minutes, so the upload waits
    near.transfers.upload(Upload(1, "b", (OfferItem(record),)))
    (task,) = near.transfers._tasks
    until(lambda: task.meter._phase == LIMIT)
    assert "not tried" in near.breakers.admits("b", P2P_HTTP)
    near.transfers.cancel(1)
    near.throttle.set_rate(None)
    assert "cancelled" in near.heard.upload_end(1).error
    assert near.breakers.admits("b", P2P_HTTP) == ""


def test_a_trial_whose_caller_reports_no_result_does_not_block_the_next_transfer(world: World) -> None:
    near, _ = world.node("a"), world.node("b")
    half_open(near)
    connections, job = near.transfers.connections, Job()
    connections.give_back(connections.take("b", job), job)
    connections.drop(connections.take("b", job), job)
    near.addresses["b"] = "127.0.0.1:1"
    with pytest.raises(UnreachableError):
        connections.take("b", job)
    assert near.breakers.admits("b", P2P_HTTP) == ""


def test_a_rejection_does_not_count_as_a_failure(world: World) -> None:
    near, _ = world.node("a"), world.node("b")
    record = near.blobs.hold(content_of(1000))
    for number in range(4):
        near.transfers.upload(Upload(number, "b", (OfferItem(record),)))
        assert "not expected" in near.heard.upload_end(number + 1).error
    assert near.breakers.facts() == []


@pytest.mark.costly
def test_a_peer_that_sends_wrong_bytes_three_times_is_not_asked_again(world: World) -> None:
    near, far = world.node("a"), world.node("b")
    stop_clock(near)
    record, content = record_of(content_of(3000)), content_of(3000, seed=2)
    place = far.blobs.hold(content)
    other = far.blobs.bench.manifest.places.pop(place.digest.hex())
    lie = replace(other, digest=record.digest)
    far.blobs.bench.manifest.places[lie.path] = lie
    for number in range(4):
        near.blobs.blobstore.reserve(number, [OfferItem(record)])
        near.transfers.fetch(Fetch(number, record, ("b",)))
        near.heard.arrival(number + 1)
    assert len(near.heard.wrong) == 3
    ((_, why),) = near.heard.arrival(4).failed
    assert "not tried over p2p_http" in why


def test_a_transfer_past_its_deadline_is_reported_as_overdue() -> None:
    meter = Meter(1, "b", "out", 0)
    meter.start()
    assert meter.read().overdue() == ""
    meter._started -= allowed_seconds(0) + 1
    assert "not done within" in meter.read().overdue()


def test_waiting_for_the_peer_counts_as_a_stall_and_waiting_for_the_disk_does_not() -> None:
    meter = Meter(1, "b", "out", 1 << 40)
    meter.start()
    meter._moved -= STALLED_SECONDS + 1
    assert meter.read().overdue() == "stalled: no byte for 121 s, waiting for connecting"
    meter.enter(DISK)
    assert meter.read().overdue() == ""


def test_cpu_time_is_not_counted_as_waiting() -> None:
    meter = Meter(1, "b", "fetch", 1 << 40)
    meter.start()
    meter.enter(NETWORK)
    until(lambda: sum(range(10_000)) > 0 and meter.enter(NETWORK) is None and meter._spent_seconds[CPU] > 0.05)
    meter.leave()
    counted = sum(meter._spent_seconds.values())
    time.sleep(0.05)
    meter.enter(DISK)
    assert sum(meter._spent_seconds.values()) == counted  # time after `leave` is not counted


def test_the_bottleneck_is_the_phase_with_the_most_time() -> None:
    meter = Meter(1, "b", "fetch", 1_000_000)
    meter.start()
    meter._spent_seconds.update({DISK: 3.0, NETWORK: 2.0, CPU: 1.0})
    meter.moved(1_000_000)
    assert meter.read().waits_for == DISK
    assert meter.read().message("model/best.pth").startswith("model/best.pth from b: 1000000 bytes in ")
    assert meter.read().message("model/best.pth").endswith("bottleneck: disk")


def test_a_sender_distinguishes_a_slow_peer_from_a_slow_link() -> None:
    listening = socket.create_server(("127.0.0.1", 0))
    sender = socket.create_connection(listening.getsockname())
    receiver, _ = listening.accept()
    assert not is_held_up(sender)
    sender.settimeout(0.5)
    with pytest.raises(TimeoutError):
        sender.sendall(bytes(64 << 20))  # the peer does not read, so its receive window closes
    assert is_held_up(sender)
    sender.close()
    assert not is_held_up(sender)
    receiver.close()
    listening.close()


def test_a_queued_transfer_has_no_deadline_yet() -> None:
    meter = Meter(1, "b", "out", 0)
    meter._started -= 10 * allowed_seconds(0)
    meter.start()
    assert meter.read().overdue() == ""


def test_the_watchdog_ends_an_upload_that_hangs(world: World) -> None:
    near, far = world.node("a"), world.node("b")
    record = near.blobs.hold(content_of(1000))
    far.blobs.blobstore.reserve(1, [OfferItem(record)])
    far.server.inbox.expect("a", 1, [OfferItem(record)])
    near.throttle.set_rate(64 << 10)
    near.throttle.take(10 << 20)  # exhausts the rate limit for minutes, so the upload waits
    near.transfers.upload(Upload(1, "b", (OfferItem(record),)))
    (task,) = near.transfers._tasks
    until(lambda: task.meter._phase == LIMIT)
    task.meter._started -= allowed_seconds(1000) + 1
    near.transfers.watch()
    near.throttle.set_rate(None)
    assert "not done within" in near.heard.upload_end(1).error
    assert [fact["failures"] for fact in near.breakers.facts()] == [1]
