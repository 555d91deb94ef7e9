"""What-if runs inject the requested faults, explain each loss, and find settings that would have prevented it."""

import json
import re
from dataclasses import replace
from functools import cache
from itertools import pairwise
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner, Result

from node.cli.app import spore
from node.cli.cmd import simulate as rehearsing
from node.config import load_fleet
from protocol.errors import Code
from protocol.fleet import Bandwidth
from simulations import SCENARIOS, Case, Report, Request, run, run_case, run_sampled
from simulations.remedies import remedies
from simulations.scenarios import build_case
from simulations.shrink import rules, shrink
from tests.support.core.what_ifs import fleet_of, what_if
from tests.support.paths import ROOT

HOSTS = ROOT / "distributed_hosts.yaml"
SWARM_SEEDS, CHUNK = 30, 5  # `make nightly` runs more


def simulate(*words: str) -> Result:
    return CliRunner().invoke(spore, ["simulate", *words], standalone_mode=False)


# --- the scenarios ---


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize("first", range(1, SWARM_SEEDS + 1, CHUNK))
def test_a_swarm_of_seeds_breaks_no_promise(first: int) -> None:
    for seed in range(first, first + CHUNK):
        report = run("swarm", seed=seed)
        assert report.violations == (), report.reproduce
        assert report.coverage == 1.0


@pytest.mark.costly
@pytest.mark.usefixtures("public_rentals")
def test_a_leaving_node_may_list_a_conflict_copy_under_its_new_name() -> None:
    """The first name was deleted just before."""
    assert run("swarm", seed=700186).violations == ()


@pytest.mark.slow(cases=["spot-storm", "nfs-fleet", "deletes", "rolling-restart", "flaky-wan"])
@pytest.mark.system
@pytest.mark.parametrize(
    "scenario", ["partition", "spot-storm", "nfs-fleet", "deletes", "rolling-restart", "flaky-wan"]
)
def test_a_scenario_breaks_no_promise_and_has_its_faults(scenario: str) -> None:
    knobs = {
        "partition": "partition_cut",
        "spot-storm": "vanished",
        "nfs-fleet": "crash_between_effects",
        "deletes": "partition_cut",
        "rolling-restart": "unknown_message",
        "flaky-wan": "packet_sent_again",
    }
    accepted, struck = 0, set[str]()
    for seed in range(1, 4):
        report = run(scenario, seed=seed)
        assert report.violations == (), report.reproduce
        accepted += report.accepted
        struck |= set(dict(report.bites))
    assert accepted > 30
    assert knobs[scenario] in struck


@pytest.mark.costly
def test_every_scenario_has_a_description_and_can_be_run_by_name() -> None:
    for scenario, message in SCENARIOS.items():
        assert len(message.split()) > 5
        assert build_case(Case(scenario)).options.nodes >= (1 if scenario.startswith("runs-") else 3)


def test_an_nfs_fleet_has_groups_and_a_spot_storm_has_ephemeral_hosts() -> None:
    assert any(host.nfs_group for host in build_case(Case("nfs-fleet")).fleet.hosts.values())
    hosts = build_case(Case("spot-storm", nodes=9)).fleet.hosts.values()
    assert sum(host.ephemeral for host in hosts) == 3


@pytest.mark.slow
def test_sampling_a_run_does_not_change_it() -> None:
    case = Case("swarm", seed=4)
    sampled, samples = run_sampled(case)
    assert sampled.trace_hash == run_case(case).trace_hash
    assert len(samples.rows) > 10
    assert samples.rows[-1].copies_mean >= 1


# --- requested faults ---


@pytest.mark.parametrize(
    ("request_", "says"),
    [
        (Request("kill", "a"), "write GLOB:SECONDS"),
        (Request("kill", "nobody-*:5"), "no host matches 'nobody-*'; the hosts are a, b, c"),
        (Request("kill", "a:soon"), "'soon' is not a valid time; write whole seconds"),
        (Request("kill", "a:-5"), "'-5' is not a valid time"),
        (Request("kill", "a:99999"), "write whole seconds from 0 to 3600"),
        (Request("partition", "a"), "write 'A|B' or 'A|B:FROM-TO'"),
        (Request("partition", "a|z"), "no host matches 'z'"),
        (Request("partition", "a|*"), "a is on both sides"),
        (Request("partition", "a|b:10"), "write the time as FROM-TO"),
        (Request("partition", "a|b:10-10"), "it must end after it begins"),
        (Request("fill", "z"), "no host matches 'z'"),
        (Request("kill", "*:10"), "this kills every host"),
    ],
)
def test_an_invalid_request_is_rejected_with_a_one_line_error(request_: Request, says: str) -> None:
    with pytest.raises(ValueError, match=r"^--") as refused:
        run_case(what_if(fleet_of("a", "b", "c"), request_))
    assert says in str(refused.value)
    assert request_.text in str(refused.value)


@pytest.mark.costly
def test_a_what_if_run_without_faults_loses_nothing() -> None:
    report = run_case(what_if(fleet_of("a", "b", "c")))
    assert (report.lost, report.losses, report.violations, report.at_risk) == (0, (), (), 0)
    assert report.passed
    assert report.accepted == 12


@pytest.mark.costly
def test_killed_hosts_are_gone_and_the_others_make_new_copies() -> None:
    case = what_if(fleet_of("a", "b", "c", "d"), Request("kill", "d:30"))
    world = build_case(case)
    world.run()
    assert [name for name in world.nodes if not world.nodes[name].up] == ["d"]
    assert world.oracle.gone == {"d": 30_000}
    assert world.oracle.violations == []
    assert run_case(case).lost == 0  # everything was replicated by then


@pytest.mark.costly
def test_an_artifact_whose_holders_all_die_is_reported_as_lost() -> None:
    case = what_if(fleet_of("a", "b", "c", "d", min_copies=1), Request("kill", "[ab]:90"))
    report = run_case(case)
    assert report.lost == len(report.losses) > 0
    assert not report.passed
    for loss in report.losses:
        assert (loss.receipts, loss.needed) == (1, 1)
        assert loss.why == "it was durable, and all 2 holders are gone: a, b"
        assert loss.why.code is Code.LOST
        assert loss.accepted_seconds < 90


@pytest.mark.costly
def test_an_artifact_whose_origin_dies_before_replication_is_reported_as_lost() -> None:
    slow = fleet_of("a", "b", "c", "d")
    hosts = {name: replace(host, bandwidth_limit=Bandwidth.megabytes(1)) for name, host in slow.hosts.items()}
    report = run_case(what_if(replace(slow, hosts=hosts), Request("kill", "a:25")))
    undelivered = [loss for loss in report.losses if loss.receipts < loss.needed]
    assert undelivered
    assert all(loss.why.startswith("a was gone ") for loss in undelivered)
    assert all(loss.why.code is Code.UNDER_REPLICATED for loss in undelivered)


@pytest.mark.system
def test_a_setting_that_prevents_the_loss_is_found() -> None:
    case = what_if(fleet_of("a", "b", "c", "d", min_copies=1), Request("kill", "[ab]:90"))
    found = remedies(case, run_case(case))
    assert found[0].lost == 0
    assert "min_copies: 2" in {remedy.setting for remedy in found if remedy.lost == 0}
    assert remedies(case, replace(run_case(case), lost=0)) == ()


@pytest.mark.costly
def test_progress_is_reported_from_the_start_and_does_not_change_the_run() -> None:
    case, heard = what_if(fleet_of("a", "b", "c"), Request("kill", "a:20")), list[tuple[float, float]]()
    watched = run_case(replace(case, watch=lambda at, busy: heard.append((at, busy))))
    assert watched == run_case(case)
    assert heard[0][0] == 0.0
    assert max(later[0] - earlier[0] for earlier, later in pairwise(heard)) <= 0.25


@pytest.mark.costly
def test_a_full_host_rejects_its_own_puts_and_replicas_go_elsewhere() -> None:
    report = run_case(what_if(fleet_of("a", "b", "c", "d"), Request("fill", "b")))
    assert report.refused > 0
    assert (report.lost, report.violations, report.at_risk) == (0, (), 0)


@pytest.mark.costly
def test_the_cluster_converges_after_a_partition_of_two_hosts() -> None:
    case = what_if(fleet_of("a", "b", "c", "d"), Request("partition", "a|b:5-25"))
    report = run_case(case)
    assert dict(report.bites)["partition_cut"] > 0
    assert (report.coverage, report.lost, report.violations) == (1.0, 0, ())


@pytest.mark.costly
def test_a_shared_root_outlives_its_machines() -> None:
    fleet = fleet_of("a", "b", "c", "d")
    shared = {name: replace(fleet.hosts[name], nfs_group="a", domain="domain-1") for name in ("a", "b")}
    world = build_case(what_if(replace(fleet, hosts={**fleet.hosts, **shared}), Request("kill", "a:30")))
    world.run()
    assert world.nodes["a"].gone
    assert not world.nodes["b"].store.gone
    assert not world.oracle.violations  # which requires that b serves the copies of a


@pytest.mark.costly
def test_the_workload_does_not_depend_on_the_settings() -> None:
    names = []
    for copies in (1, 2):
        world = build_case(what_if(fleet_of("a", "b", "c", min_copies=copies)))
        world.run()
        names.append(sorted((record.name, record.size) for record in world.oracle.records.values()))
    assert names[0] == names[1]


# --- reproducing a run ---


def test_a_report_names_every_choice_that_made_the_run() -> None:
    case = Case(
        "rehearsal", 7, fleet=fleet_of("a", "b", "c"), hosts="my fleet.yaml", requests=(Request("kill", "a*:5"),)
    )
    case = replace(case, seconds=9, operations=2, faults=("loss", "fill"))
    assert case.command == (
        "spore simulate rehearsal --hosts 'my fleet.yaml' --kill 'a*:5' --faults loss,fill --operations 2 --seconds 9 "
        "--seed 7"
    )
    assert Case("crash", nodes=4, faults=()).command == "spore simulate crash --nodes 4 --faults none --seed 1"


def test_faults_operations_and_seconds_can_be_overridden() -> None:
    options = build_case(Case("swarm", seed=2, faults=("fuse", "loss"), operations=3, seconds=11)).options
    assert {kind for kind, _ in options.weights} <= {"fuse"}
    assert (options.operations, options.busy_ms, options.stream_breaks, options.disk_trouble) == (3, 11_000, 0, 0)
    with pytest.raises(ValueError, match="there is no fault 'rain'; use none, or some of fuse"):
        run_case(Case("swarm", faults=("rain",)))


@pytest.mark.costly
def test_a_scenario_of_faults_can_be_run_without_any() -> None:
    report = run_case(Case("crash", faults=(), operations=5, seconds=5))
    assert (report.violations, report.coverage) == ((), 1.0)
    assert not {"killed", "power_lost", "crash_in_commit"} & set(dict(report.bites))


# --- shrinking ---


@cache
def good() -> Report:
    return run("convergence", 3)


def failing(case: Case) -> Report:
    """A fake bug: every run with a kill and more than four nodes has a violation."""
    options = build_case(case).options
    broken = options.nodes > 4 and any(kind == "kill" for kind, _ in options.weights)
    lines = (f"at {case.seed} ms: node-{options.nodes:02d} broke a rule",) if broken else ()
    return replace(good(), violations=lines, reproduce=case.command)


@pytest.mark.costly
def test_a_failing_case_is_shrunk_to_its_minimum() -> None:
    case = Case("crash", seed=3, nodes=12)
    small, report = shrink(case, failing(case), failing)
    assert small.nodes == 5
    assert small.faults == ("kill",)
    assert small.seconds is not None
    assert small.seconds <= 6
    assert report.reproduce == small.command
    assert report.violations


@pytest.mark.costly
def test_a_smaller_case_that_breaks_another_rule_is_not_taken() -> None:
    def other(case: Case) -> Report:
        return replace(failing(case), violations=("at 1 ms: something else happened",))

    case = Case("crash", seed=3, nodes=12)
    found = failing(case)
    assert shrink(case, found, other) == (case, found)


@pytest.mark.costly
def test_rules_are_violations_without_times_names_and_numbers() -> None:
    report = replace(good(), violations=("at 10 ms: node-01 told 3 lies",))
    assert rules(report) == rules(replace(report, violations=("at 99 ms: node-02 told 4 lies",)))


# --- the command line ---


@pytest.mark.slow
@pytest.mark.system
def test_the_text_output_lists_losses_and_remedies(tmp_path: Path) -> None:
    content = yaml.safe_load(HOSTS.read_text())
    trainers = {"roles": ["training"]}
    content["kinds"] = {"game": {}, "model": {}, "npz": trainers, "checkpoint": trainers}  # games get only two copies
    hosts = tmp_path / "hosts.yaml"
    hosts.write_text(json.dumps(content))
    kills = ("--kill", "[hv]*:20", "--kill", "nebius*:21")
    result = simulate("--hosts", str(hosts), *kills, "--operations", "3", "--remedies", "1h")  # a limit in real time
    assert result.exit_code == 1
    assert "lost artifact" in result.stdout
    assert "the same run with" in result.stdout
    assert "min_copies: 3" in result.stdout
    assert "would have been lost" in result.stdout.splitlines()[-1]
    assert f"--hosts {hosts} --kill '[hv]*:20' --kill 'nebius*:21' --operations 3 --seed 1" in result.stdout


@pytest.mark.system
def test_the_json_output_lists_losses_and_remedies(tmp_path: Path) -> None:
    hosts = tmp_path / "hosts.yaml"
    there = ", ".join(f"{name}: {{address: 10.0.0.{at}, domain: {name}}}" for at, name in enumerate("abcd", 1))
    hosts.write_text(f"{{cluster: small, hosts: {{{there}}}}}")
    result = simulate("--hosts", str(hosts), "--kill", "[abc]:20", "--operations", "3", "--json")
    facts = json.loads(result.stdout)
    assert list(facts) == list(rehearsing.FIELDS)
    assert (facts["passed"], facts["lost"]) == (False, len(facts["losses"]))
    assert list(facts["losses"][0]) == [
        *("name", "size", "origin", "accepted_seconds", "receipts", "needed", "why", "why_code"),
    ]
    assert all(set(remedy) == {"setting", "lost"} for remedy in facts["remedies"])
    assert facts["shrunk"] is None


@pytest.mark.costly
def test_losses_are_printed_before_the_time_limited_search_for_remedies(tmp_path: Path) -> None:
    hosts = tmp_path / "hosts.yaml"
    there = ", ".join(f"{name}: {{address: 10.0.0.{at}, domain: {name}}}" for at, name in enumerate("abcd", 1))
    hosts.write_text(f"{{cluster: small, hosts: {{{there}}}}}")
    result = simulate("--hosts", str(hosts), "--kill", "[abc]:20", "--operations", "3", "--remedies", "0.001")
    assert "simulate  0 of" in result.stderr
    losses, tried = result.stdout.split("No setting that was tried", 1)
    assert "lost artifact" in losses
    assert "Not everything was tried in 0.0 s: `--remedies 10m` gives it more time." in tried
    assert re.fullmatch(r"FAILED: \d+ artifacts accepted, \d+ would have been lost", result.stdout.splitlines()[-1])


@pytest.mark.system
def test_a_passing_what_if_run_exits_with_0() -> None:
    result = simulate("--hosts", str(HOSTS), "--fill", "vultr-sp-1")
    assert result.exit_code == 0
    assert re.match(r"PASSED: \d+ artifacts accepted, none lost", result.stdout.splitlines()[-1])


@pytest.mark.costly
def test_a_broken_rule_is_reported_with_the_smallest_run_that_breaks_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.cli.cmd.simulate.run_case", failing)
    result = simulate("crash", "--nodes", "12", "--seed", "3")
    assert result.exit_code == 1
    assert "violation: at 3 ms: node-12 broke a rule" in result.stdout
    assert "smallest run found that breaks the same rule: spore simulate crash --nodes 5" in result.stdout
    assert result.stdout.splitlines()[-1] == "FAILED: 1 invariant violation"


@pytest.mark.slow
def test_the_example_fleet_survives_its_ephemeral_hosts() -> None:
    report = run_case(
        Case("rehearsal", fleet=load_fleet(HOSTS), requests=(Request("kill", "vast-*:40"), Request("kill", "run*:40")))
    )
    assert report.violations == ()
    assert all(loss.receipts < loss.needed for loss in report.losses)  # no replicated artifact is lost
