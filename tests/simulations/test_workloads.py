"""`spore simulate` runs a user's workload, and says whether the fleet converged, at what cost, and why not."""

import json
import shlex
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
from click.testing import CliRunner, Result

from node.capture.live import capture, pacing, pruner, resets
from node.cli.app import spore
from node.cli.workload import read_write
from node.config import load_fleet
from protocol.events import Arrived
from protocol.replication.policy import Policy
from protocol.transfers.inbound import Inbound
from simulations import Case, Request, run_case
from simulations.shrink import shrink
from simulations.workloads import live_file
from simulations.workloads.script import FORMS, InvalidCaseError, Write

ROLES = {"p": "selfplay", "t1": "training", "t2": "training", "t3": "training"}
GAMES = "--write p:game:20kB:1s --seconds 6"


def simulate(folder: Path, line: str, **settings: dict[str, Any]) -> Result:
    """Simulate a player and three trainers, with further settings by host."""
    hosts = {}
    for name, role in ROLES.items():
        host = {"address": f"{name}.example", "provider": f"of-{name}", "role": role} | settings.get(name, {})
        hosts[name] = {key: value for key, value in host.items() if value is not None}
    kinds = {"game": {"roles": ["training"]}, "model": {"publishers": ["training"]}}
    path = folder / "hosts.yaml"
    path.write_text(json.dumps({"cluster": "small", "hosts": hosts, "kinds": kinds}))
    return CliRunner().invoke(spore, ["simulate", "--hosts", str(path), "--remedies", "0.001", *line.split()])


def report_of(folder: Path, line: str, **settings: dict[str, Any]) -> Any:
    result = simulate(folder, f"{line} --json", **settings)
    report = json.loads(result.stdout)
    assert result.exit_code == (0 if report["passed"] else 1)
    return report


@pytest.mark.costly
@pytest.mark.parametrize("form", FORMS)
def test_every_write_is_counted_in_the_lags_the_traffic_and_the_disks(tmp_path: Path, form: str) -> None:
    report = report_of(tmp_path, f"--write role=selfplay:game:1MB:10s:{form} --seconds 32 --converge-within 2m")
    assert (report["passed"], report["converged"], report["obstacles"]) == (True, True, [])
    lags = [(lag["role"], lag["arrived"], lag["missing"]) for lag in report["lags"]]
    assert lags == [(None, 3, 0), ("training", 9, 0)]
    assert all(0 < lag["median_seconds"] <= lag["max_seconds"] for lag in report["lags"])
    for trainer in report["hosts"][1:]:
        assert trainer["received_bytes"] == pytest.approx(3e6, rel=0.02)
        assert trainer["disk_bytes"] == pytest.approx(3e6, rel=0.02)
        assert min(trainer["commits"], trainer["messages"], trainer["control_bytes"]) > 0
    assert sum(host["sent_bytes"] for host in report["hosts"]) == pytest.approx(9e6, rel=0.02)


@pytest.mark.costly
def test_a_partition_shows_in_the_lag_and_is_not_cut_short(tmp_path: Path) -> None:
    report = report_of(tmp_path, "--write p:game:20kB:3s --seconds 6 --partition p|t*:5-30")
    assert report["converged"]
    assert all(lag["max_seconds"] > 20 and not lag["missing"] for lag in report["lags"])


@pytest.mark.costly
def test_hosts_without_an_address_converge_through_a_relay(tmp_path: Path) -> None:
    settings: dict[str, Any] = {name: {"address": None} for name in ("p", "t2", "t3")}
    report = report_of(tmp_path, GAMES, t1={"excluded": True}, **settings)
    assert (report["converged"], report["violations"]) == (True, [])
    relay = report["hosts"][1]
    assert relay["sent_bytes"] == relay["received_bytes"] > relay["disk_bytes"]


@pytest.mark.costly
def test_the_run_waits_for_a_writer_to_replace_the_parts_of_its_destroyed_holders() -> None:
    fleet = load_fleet(Path(__file__).parents[2] / "distributed_hosts.yaml")
    writes = (read_write("role=selfplay:game:20kB:5s"),)
    report = run_case(Case("rehearsal", fleet=fleet, requests=(Request("kill", "role=training:15"),), writes=writes))
    assert (report.converged, report.obstacles, report.violations) == (True, (), ())


@pytest.mark.costly
def test_a_database_is_compacted_and_pruned(tmp_path: Path) -> None:
    trainer = report_of(tmp_path, "--write p:game:20kB:2s:database=70MiB --seconds 170")["hosts"][1]
    assert (70 << 20) + 84 * 20_000 < trainer["disk_bytes"] < trainer["received_bytes"]


@pytest.mark.main(cases=["--fill t3-settings2-disk_full-t3 wants game"])
@pytest.mark.system
@pytest.mark.parametrize(
    ("line", "settings", "code", "says"),
    [
        ("--kill provider=of-t[12]:4", {}, "not_enough_nodes", "t2 was destroyed"),
        (
            "",
            {"t1": {"receive": {"game": False}}, "t2": {"receive": {"game": False}}},
            "not_enough_nodes",
            "t1 is excl",
        ),
        ("--fill t3", {}, "disk_full", "t3 wants game"),
        ("--write t1:model:5GB:1m --disk 4GB", {}, "disk_full", "the disk of t1"),
        ("--write t1:model:30MB:1m", {"t1": {"bandwidth_limit": "50 kB/s"}}, "rate_limited", "the uplink of t1"),
        ("--kill t1:4", {name: {"address": None} for name in ("p", "t2", "t3")}, "peer_unreachable", "`address`"),
    ],
)
def test_the_report_explains_why_a_fleet_cannot_converge(
    tmp_path: Path, line: str, settings: dict[str, Any], code: str, says: str
) -> None:
    report = report_of(tmp_path, f"{GAMES} {line} --converge-within 2m", **settings)
    assert (report["passed"], report["converged"], report["converged_seconds"]) == (False, False, None)
    assert report["violations"] == []
    assert [obstacle["why_code"] for obstacle in report["obstacles"]] == [code]
    assert says in report["obstacles"][0]["why"]


@pytest.mark.costly
def test_missing_convergence_is_reported_but_passes_without_the_option(tmp_path: Path) -> None:
    result = simulate(tmp_path, "--kill t[12]:1 --operations 1")
    assert result.exit_code == 0
    assert "obstacle: " in result.stdout
    assert result.stdout.endswith("none lost, but the cluster did not converge\n")


@pytest.mark.costly
def test_late_convergence_fails_and_the_printed_command_repeats_it(tmp_path: Path) -> None:
    line = "--write t1:model:20MB:1m --seconds 3 --disk 9GB --converge-within 5"
    report = report_of(tmp_path, line, t1={"bandwidth_limit": "1 MB/s"})
    assert (report["passed"], report["converged"]) == (False, True)
    assert report["converged_seconds"] > 15
    again = CliRunner().invoke(spore, [*shlex.split(report["reproduce"])[1:], "--json"])
    assert json.loads(again.stdout) == report


@pytest.mark.costly
def test_a_shrunk_workload_is_a_valid_command() -> None:
    case = Case("rehearsal", nodes=3, seconds=8, requests=(Request("kill", "*-01:8"),))
    case = replace(case, writes=(read_write("*:game:1kB:5s"),))
    failed = replace(run_case(case), violations=("broken",))
    smallest, _ = shrink(case, failed, lambda _: failed)
    assert smallest == replace(case, seconds=4)  # --write excludes --operations


@pytest.mark.system
def test_a_resend_loop_is_not_blamed_on_the_uplink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    on_arrived = Inbound.on_arrived

    def discard(inbound: Inbound, event: Arrived) -> None:
        on_arrived(inbound, replace(event, complete=()))

    monkeypatch.setattr(Inbound, "on_arrived", discard)
    report = report_of(tmp_path, "--write p:game:900kB:1m:files --seconds 6", p={"bandwidth_limit": "70 kB/s"})
    assert (report["passed"], report["converged"], report["obstacles"]) == (False, False, [])
    assert "times without a fault" in report["violations"][0]


@pytest.mark.system
def test_an_uplink_that_has_drained_excuses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Policy, "wants", lambda *_: False)
    report = report_of(tmp_path, "--write p:game:16MB:1m:files --seconds 6", p={"bandwidth_limit": "70 kB/s"})
    assert (report["passed"], report["converged"], report["obstacles"]) == (False, False, [])
    assert "and lacks it" in report["violations"][0]


@pytest.mark.costly
def test_a_missing_delivery_without_an_obstacle_is_a_violation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Policy, "wants", lambda *_: False)
    report = report_of(tmp_path, GAMES)
    assert (report["passed"], report["converged"], report["obstacles"]) == (False, False, [])
    assert "and lacks it" in report["violations"][0]


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("--write p:game", "HOSTS:KIND:SIZE:EVERY"),
        ("--write selfplay:game:1:1", "role=NAME"),
        ("--write p:games:1:1", "there is no kind"),
        ("--write p:model:1:1", "`publishers`"),
        ("--write p:game:1kb:1", "Use one of these: B"),
        ("--write p:game:1:0", "out of range"),
        ("--write p:game:1:1:files=1MB", "database"),
        ("--write p:game:1:1 --operations 3", "omit --operations"),
        ("--write p:game:1:1 swarm", "needs the scenario rehearsal"),
        ("--disk large", "--disk large"),
    ],
)
def test_an_invalid_workload_is_a_usage_error(tmp_path: Path, line: str, says: str) -> None:
    result = simulate(tmp_path, line)
    assert result.exit_code == 2
    assert says in result.stderr


def test_a_description_is_parsed_exactly_and_a_damaged_one_is_valid_or_refused() -> None:
    random = Random(1)
    for _ in range(1_000):
        size, every_ms, form = random.randint(1, 10**6), random.randint(1, 10**6), random.choice(FORMS)
        text = f"role=a*:game:{size}kB:{every_ms}ms:{form}"
        assert read_write(text) == Write("role=a*", "game", size * 1000, every_ms, form, 0, text)
        at = random.randrange(len(text))
        with suppress(InvalidCaseError):
            write = read_write(text[:at] + random.choice(":=-.0e ²\0") + text[at + random.randrange(8) :])
            assert min(write.size_bytes, write.every_ms) > 0
            assert write.form in ("", *FORMS)


def test_a_simulated_live_file_has_the_pace_of_the_agent() -> None:
    pairs = (
        (live_file.BATCH_MS / 1000, pacing.BATCH_SECONDS),
        (live_file.LOG_BATCH_MS / 1000, pacing.LOG_BATCH_SECONDS),
        (live_file.SNAPSHOTS_PER_SECOND, pacing.SNAPSHOTS_PER_SECOND),
        (live_file.FIRST_PRUNE_MS / 1000, pruner.FIRST_PRUNE_SECONDS),
        (live_file.PRUNE_MS / 1000, pruner.PRUNE_SECONDS),
        (live_file.POLICY, pruner.POLICY),
        (live_file.SAMPLE_MS / 1000, resets.CHECK_SECONDS),
        (live_file.PART_BYTES, capture.PART_BYTES),
    )
    assert [simulated for simulated, _ in pairs] == [real for _, real in pairs]
