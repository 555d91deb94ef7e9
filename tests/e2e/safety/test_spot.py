"""Tests the final flush on real agents: it meets its deadline, saves what fits, and reports the rest accurately."""

import json
import signal
import time
from collections.abc import Iterator

import pytest

from node.agent.daemon import TOGETHER_SECONDS
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    durable,
    lines,
    logged,
    plain,
    running,
    signalled,
    started,
    stopped,
    written,
)
from tests.support.clusters.final_flushes import (
    DEPARTING,
    HOSTS,
    UPLINK_MBPS,
    FlushOutcome,
    contents,
    end,
    prioritized_peers,
    put_all,
)
from tests.support.servers.metadata_servers import AwsService, serving

pytestmark = [pytest.mark.system, pytest.mark.deadline]

BUDGET_SECONDS = 6
SPARE_SECONDS = 2.0  # allowance for a busy machine to notice that the process has exited
FITS = (
    0.5  # share of (grace period * uplink), with a margin for a busy machine; stress/chaos/test_spot_soak.py uses 0.8
)


@pytest.fixture(scope="module")
def agents() -> Iterator[LocalFleet]:
    kinds = {"kinds": {"npz": {"paths": ["training/*.npz"], "versions": 1}}}
    with running(HOSTS, kinds, flush_seconds=BUDGET_SECONDS) as made:
        yield made


@pytest.fixture
def fleet(agents: LocalFleet) -> LocalFleet:
    """Restart the node that an earlier test has shut down, and wait until its backlog is replicated."""
    agents.env = {}  # type: ignore[misc]
    back(agents)
    return agents


def left_with(fleet: LocalFleet, seed: int, share: float) -> FlushOutcome:
    """Put this share of (grace period * uplink), then send SIGTERM."""
    artifacts = contents(seed, int(share * BUDGET_SECONDS * UPLINK_MBPS * 1e6))
    put_all(fleet, DEPARTING, artifacts)
    result = end(fleet, artifacts, signal.SIGTERM, BUDGET_SECONDS)
    assert result.seconds <= BUDGET_SECONDS + SPARE_SECONDS
    assert result.reported_accurately, "the report names exactly what is lost"
    assert result.code == (1 if any("unsafe:" in line for line in result.log) else 0)
    return result


def back(fleet: LocalFleet) -> None:
    """Restart every stopped agent, and wait until the earlier backlog is replicated."""
    gone = [name for name, node in fleet.nodes.items() if not node.running]
    if gone:
        started(fleet, *gone)
    fleet.until(lambda: not fleet.ask(DEPARTING, "risk"), "nothing is at risk", GENEROUS_SECONDS)


def back_with(fleet: LocalFleet, **env: str) -> None:
    """Restart the departing node with these environment variables."""
    fleet.env = env  # type: ignore[misc]
    fleet.terminate(DEPARTING)
    back(fleet)


def exits_safely(fleet: LocalFleet) -> None:
    with prioritized_peers(fleet):
        assert fleet.wait_end(DEPARTING) == 0, fleet.last_lines(DEPARTING, 12)


@pytest.mark.slow
def test_a_second_signal_ends_the_wait_for_a_last_checkpoint(fleet: LocalFleet) -> None:
    """The grace period is a minute, and a busy machine needs several seconds to shut down."""
    back_with(fleet, SPORE_FLUSH_SECONDS="60")
    began = time.monotonic()
    signalled(fleet, DEPARTING, signal.SIGTERM)
    logged(fleet, DEPARTING, "leaving", "for at most 60 s")
    time.sleep(TOGETHER_SECONDS)
    signalled(fleet, DEPARTING, signal.SIGTERM)
    assert fleet.wait_end(DEPARTING) == 1  # its copies were not confirmed yet
    assert time.monotonic() - began < 30
    logged(fleet, DEPARTING, "unsafe", "not all checked")


def test_a_backlog_that_fits_the_grace_period_is_saved(fleet: LocalFleet) -> None:
    result = left_with(fleet, 1, FITS)
    assert result.backlog
    assert result.lost == [], result.report


def test_the_log_and_the_peers_report_exactly_the_artifacts_lost_to_a_short_grace_period(fleet: LocalFleet) -> None:
    result = left_with(fleet, 2, 1.8)
    assert result.code == 1
    assert result.lost
    said = logged(fleet, "b", "farewell", f"{DEPARTING} leaves", f"{len(result.named)} of them")
    assert "are nowhere else" in said


@pytest.mark.slow
def test_a_stalled_peer_neither_delays_the_exit_nor_loses_the_artifacts_offered_to_it(fleet: LocalFleet) -> None:
    with stopped(fleet, "c"):
        result = left_with(fleet, 3, FITS)
    assert result.lost == [], result.report


@pytest.mark.slow
def test_a_dead_peer_causes_no_loss(fleet: LocalFleet) -> None:
    fleet.kill("d")
    result = left_with(fleet, 4, FITS)
    assert result.lost == [], result.report


@pytest.mark.slow
def test_a_second_signal_exits_immediately_and_loses_nothing_accepted(fleet: LocalFleet) -> None:
    artifacts = contents(5, int(BUDGET_SECONDS * UPLINK_MBPS * 1e6))
    put_all(fleet, DEPARTING, artifacts)
    process = fleet.nodes[DEPARTING].process
    assert process is not None
    before = sum("leaving:" in line for line in lines(fleet, DEPARTING))
    process.send_signal(signal.SIGTERM)
    fleet.until(
        lambda: sum("leaving:" in line for line in lines(fleet, DEPARTING)) > before, "it leaves", GENEROUS_SECONDS
    )
    time.sleep(TOGETHER_SECONDS)
    process.send_signal(signal.SIGTERM)
    assert process.wait(GENEROUS_SECONDS) == 1
    assert any("stopped_now:" in line for line in lines(fleet, DEPARTING))
    back(fleet)
    name, content = next(iter(artifacts.items()))
    durable(fleet, DEPARTING, f"npz/{name}", plain(content))


@pytest.mark.slow
def test_two_simultaneous_signals_count_as_one(fleet: LocalFleet) -> None:
    """This happens when a process group is signalled and a parent in that group also forwards the signal."""
    put_all(fleet, DEPARTING, contents(6, int(FITS * BUDGET_SECONDS * UPLINK_MBPS * 1e6)))
    before = len(lines(fleet, DEPARTING))
    signalled(fleet, DEPARTING, signal.SIGTERM)
    time.sleep(0.1)
    signalled(fleet, DEPARTING, signal.SIGTERM)
    fleet.wait_end(DEPARTING)
    said = lines(fleet, DEPARTING)[before:]
    assert any("farewell:" in line for line in said)
    assert not any("stopped_now:" in line for line in said)


@pytest.mark.slow
def test_a_warning_signal_from_the_scheduler_makes_the_agent_flush_and_exit(fleet: LocalFleet) -> None:
    """Simulates Slurm's --signal. An environment variable gives the number of seconds that remain."""
    back_with(fleet, SPORE_NOTICE_SECONDS="12")
    signalled(fleet, DEPARTING, signal.SIGUSR1)
    logged(fleet, DEPARTING, "notice", "SIGUSR1")
    content = b"written after the notice" * 100
    written(fleet, DEPARTING, "checkpoints/last", content)
    exits_safely(fleet)
    durable(fleet, "b", "checkpoint/checkpoints/last", plain(content))


@pytest.mark.main
def test_an_aws_instance_saves_its_data_before_it_is_preempted(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The metadata service announces the time. The node reports that it is a spot instance and why, and exits before
    that time.
    """
    service = AwsService()
    hosts = {"b": {"provider": "two"}, "c": {"provider": "three"}, "a": {"provider": "aws"}}
    with serving(service) as url, running(hosts, only=()) as fleet:
        fleet.terminate("a")
        fleet.env = {"SPORE_METADATA_URL": url}  # type: ignore[misc]
        started(fleet, "a")
        fleet.until(lambda: fleet.ask("a", "status")["ephemeral"], "it knows that it is ephemeral", GENEROUS_SECONDS)
        assert fleet.ask("a", "status")["ephemeral_by"] == "AWS reports that it is a spot instance"
        assert fleet.ask("a", "status")["notices"]["watched"] == ["aws"]
        seen = [row["ephemeral"] for row in fleet.ask("b", "peers") if row["node"] == "a"]
        fleet.until(
            lambda: [row["ephemeral"] for row in fleet.ask("b", "peers") if row["node"] == "a"] == [True],
            f"b sees that a is ephemeral, {seen}",
            GENEROUS_SECONDS,
        )
        content = b"accepted before the notice" * 1_000
        written(fleet, "a", "checkpoints/one", content)
        at = time.time() + 20
        stamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at))
        service.put("/latest/meta-data/spot/instance-action", json.dumps({"action": "terminate", "time": stamp}))
        logged(fleet, "a", "notice", "AWS will terminate")
        exits_safely(fleet)
        assert time.time() < at
        durable(fleet, "b", "checkpoint/checkpoints/one", plain(content))
        assert service.count("/latest/api/token") >= 1


@pytest.mark.slow
def test_an_aws_instance_that_resumes_still_has_a_running_agent(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Hibernation freezes all processes. An agent that starts afterwards reads a stale preemption notice."""
    service = AwsService()
    hosts = {"b": {"provider": "two"}, "c": {"provider": "three"}, "a": {"provider": "aws"}}
    with serving(service) as url, running(hosts, env={"SPORE_METADATA_URL": url}) as fleet:
        for action, word in (("hibernate", "will hibernate"), ("terminate", "will terminate")):
            old = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - 3_600))
            service.put("/latest/meta-data/spot/instance-action", json.dumps({"action": action, "time": old}))
            logged(fleet, "a", "notice", f"AWS {word}")
            with stopped(fleet, "a"):
                time.sleep(3)
            written(fleet, "a", f"checkpoints/after-{action}", action.encode())
            durable(fleet, "b", f"checkpoint/checkpoints/after-{action}", plain(action.encode()))
