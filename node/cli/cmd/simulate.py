"""`spore simulate`: run the deterministic simulator and report the result."""

import sys
import time
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import click

from node.base.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError
from node.base.render.text import (
    LISTED_MAX,
    counted,
    in_bytes,
    in_time,
    print_json,
    print_omitted,
    print_plain,
    print_table,
)
from node.cli.options import SECONDS, UserPath, command
from node.cli.views import write_plot
from node.commands.workflows.errors import usage_errors
from node.commands.workflows.progress import LOGGED_SECONDS, Position, ProgressLine
from protocol import shell
from protocol.errors import Code
lazy from node.cli.views.simulation_plot import draw
lazy from node.cli.workload import read_disk, read_guests, read_write
lazy from node.config import ConfigError, load_fleet
lazy from protocol.fleet import Fleet
lazy from simulations import Case, Report, Request, run_case, run_sampled
lazy from simulations.remedies import tried
lazy from simulations.shrink import shrink

MEASURES = (
    "scenario", "seed", "nodes", "coverage", "hops", "seconds_to_full", "copies_per_node", "bytes_per_node_per_second",
    "accepted", "refused", "at_risk", "lost", "violations", "trace_hash", "reproduce",
)  # fmt: skip
CONVERGENCE = ("converged", "converged_seconds", "obstacles", "simulated_seconds", "lags", "hosts")
FIELDS = (*MEASURES, "passed", "losses", "perils", "remedies", "shrunk", "figures", *CONVERGENCE)
WHAT_IF = "rehearsal"
Texts = tuple[str, ...]
OMITTED = "… and {} more; --json lists all"
SIMULATED = "simulated seconds"
EXPLAIN_SECONDS = 60.0
POSITIVE = click.IntRange(min=1)


# JSON: SimulationResult
@command(
    "spore simulate spot-storm --nodes 20",
    "spore simulate --hosts hosts.yaml --kill 'gpu-*:30'",
    "spore simulate --hosts hosts.yaml --guests 30 --write 'guest-*:game:20kB:5s'",
    wide=True,
)
@click.argument("scenario", required=False)
@click.option("--nodes", metavar="N", type=POSITIVE, help="Number of nodes (default: from the seed).")
@click.option("--seed", metavar="S", type=int, default=1, help="The random seed of the run (default: 1).")
@click.option("--hosts", metavar="FILE", type=UserPath(), help="Simulate the cluster in this hosts file.")
@click.option("--guests", metavar="N[:ROLE]", help="Add guest-1 to guest-N with this role (default: selfplay).")
@click.option("--kill", metavar="GLOB:SECONDS", multiple=True, help="Destroy these nodes and their disks at this time.")
@click.option(
    "--partition", metavar="A|B[:FROM-TO]", multiple=True, help="Cut the network between A and B (default: 10-40 s)."
)
@click.option("--fill", metavar="NODE", multiple=True, help="Fill the disk of this node (or glob).")
@click.option("--write", metavar="WORKLOAD", multiple=True, help="Who writes what: HOSTS:KIND:SIZE:EVERY[:FORM].")
@click.option("--disk", metavar="SIZE", help="The size of each disk (default: the scenario's, usually 40GiB).")
@click.option("--converge-within", metavar="S", type=SECONDS, help="Fail unless the cluster converges in this time.")
@click.option("--faults", metavar="LIST", help="Inject only these comma-separated faults, or none.")
@click.option("--operations", metavar="N", type=POSITIVE, help="Workload size (default: the scenario's).")
@click.option("--seconds", metavar="S", type=POSITIVE, help="Duration of the workload and faults.")
@click.option(
    "--remedies",
    metavar="S",
    type=SECONDS,
    default=EXPLAIN_SECONDS,
    help="Time limit for finding settings that lose less data (default: 1m).",
)
@click.option("--plot", metavar="FILE", type=UserPath(), help="Write charts of the run to this SVG file.")
def simulate(
    scenario: str | None,
    nodes: int | None,
    seed: int,
    hosts: Path | None,
    guests: str | None,
    kill: Texts,
    partition: Texts,
    fill: Texts,
    write: Texts,
    disk: str | None,
    converge_within: float | None,
    faults: str | None,
    operations: int | None,
    seconds: int | None,
    remedies: float,
    plot: Path | None,
    as_json: bool,
) -> int:
    """Simulate failures of a cluster in virtual time.

    Runs the real node state machine on simulated disks and networks. Exits 1 if data was lost or an invariant was
    violated. --guests, --write, --kill, --partition and --fill select the scenario `rehearsal`. The last four name
    hosts by a glob, role=NAME or provider=NAME. The FORM of --write is files, versions, database or log.

    Scenarios: first-light (the default), convergence, crash, disk-full, partition, spot-storm, nfs-fleet, deletes,
    rolling-restart, flaky-wan, swarm, checkpoints, cleanups, shared-files, originals, weights, safety, streams,
    self-play, old-fleet, shards, runs, runs-home, runs-bucket, alerts, broadcast, `rehearsal`.
    """
    texts = (("kill", kill), ("partition", partition), ("fill", fill))
    requests = tuple(Request(option, text) for option, given in texts for text in given)
    what_if = [option for option, given in (*texts, ("write", write), ("guests", guests)) if given]
    _check_usage(scenario, nodes, hosts, what_if, operations)
    with usage_errors(ValueError):
        case = Case(
            scenario or (WHAT_IF if what_if else "first-light"),
            seed,
            nodes,
            None if hosts is None else _fleet(hosts),
            str(hosts or ""),
            seconds,
            operations,
            None if faults is None else tuple(name for name in faults.split(",") if name not in ("", "none")),
            requests,
            converge_within_ms=None if converge_within is None else round(converge_within * 1000),
            writes=tuple(map(read_write, write)),
            disk_bytes=None if disk is None else read_disk(disk),
            guests=None if guests is None else read_guests(guests),
        )
    return _simulate(case, remedies, plot, as_json)


def _simulate(case: Case, remedies: float, plot: Path | None, as_json: bool) -> int:
    line = ProgressLine("simulate", logged_seconds=0 if as_json else LOGGED_SECONDS)
    watched = replace(case, watch=lambda at, busy: line.show(_position(at, busy)))
    with usage_errors(ValueError), line:
        report = _run(watched, plot)
    facts = _facts(report)
    if not as_json:
        _print_report(facts)
    reruns = _Reruns(case, report, remedies, line)
    with line:
        facts |= {"remedies": reruns.remedies(), "shrunk": reruns.shrunk()}
    if as_json:
        print_json({name: facts[name] for name in FIELDS})
    else:
        _print_explained(facts, reruns.over, remedies)
    return 0 if report.passed else EXIT_NOT_ACHIEVED


def _position(at_seconds: float, busy_seconds: float) -> Position:
    if at_seconds < busy_seconds:
        return Position(at_seconds, busy_seconds, SIMULATED)
    return Position(at_seconds, unit=SIMULATED, why="waiting for the cluster to converge")


def _check_usage(
    scenario: str | None, nodes: int | None, hosts: Path | None, what_if: list[str], operations: int | None
) -> None:
    if "write" in what_if and operations is not None:
        raise CommandError("--write and --seconds determine the size of the workload; omit --operations", EXIT_USAGE)
    if hosts is not None and nodes is not None:
        raise CommandError("--hosts determines the number of nodes; omit --nodes", EXIT_USAGE)
    if what_if and hosts is None:
        raise CommandError(f"--{what_if[0]} refers to nodes in a hosts file; pass --hosts FILE", EXIT_USAGE)
    if what_if and scenario not in (None, WHAT_IF):
        raise CommandError(f"--{what_if[0]} needs the scenario {WHAT_IF}; omit {scenario!r}", EXIT_USAGE)


def _run(case: Case, plot: Path | None) -> Report:
    if plot is None:
        return run_case(case)
    report, samples = run_sampled(case)
    verdict = f"{_verdict(_facts(report))} ({report.nodes} nodes)"
    write_plot(plot, draw(samples, f"{report.reproduce} {shell.command('--plot', plot)}", verdict))
    return report


class _Reruns:
    """Reruns a failed simulation within a time limit, to minimize the case and find settings that lose less data."""

    def __init__(self, case: Case, report: Report, seconds: float, line: ProgressLine) -> None:
        self.case = replace(case, watch=self._watch)
        self.report = report
        self.until = time.monotonic() + seconds
        self.line = line
        self.over = False

    def _watch(self, at_seconds: float, _busy_seconds: float) -> None:
        if time.monotonic() >= self.until:
            self.over = True
            raise _OutOfTimeError
        self.line.show(Position(at_seconds, unit=SIMULATED, why="rerunning with another setting"))

    def remedies(self) -> list[dict[str, Any]]:
        found = []
        with suppress(_OutOfTimeError):
            for remedy in tried(self.case, self.report):
                found.append(asdict(remedy))
        return sorted(found, key=lambda remedy: remedy["lost"])

    def shrunk(self) -> dict[str, Any] | None:
        if not self.report.violations:
            return None
        _, small = shrink(self.case, self.report, self._run)
        return {"reproduce": small.reproduce, "trace_hash": small.trace_hash, "violations": small.violations}

    def _run(self, case: Case) -> Report:
        with suppress(_OutOfTimeError):
            if not self.over:
                return run_case(case)
        return replace(self.report, violations=())  # out of time: count this case as passing


class _OutOfTimeError(Exception):
    """Aborts a rerun when the time limit expires."""


def _facts(report: Report) -> dict[str, Any]:
    """Return the fields of the `--json` output that are known after the first simulation run."""
    facts = asdict(report) | {"passed": report.passed}
    facts["figures"] = dict(report.figures)
    facts["obstacles"] = [{"why": why} for why in report.obstacles]
    return facts


def _fleet(hosts: Path) -> Fleet:
    try:
        return load_fleet(hosts)
    except ConfigError as error:
        check = shell.command("spore", "check", hosts)
        message = f"{str(error).splitlines()[0]}; `{check}` lists every error"
        raise CommandError(message, EXIT_USAGE, code=Code.INVALID_CONFIG) from error


# --- human-readable output ---


def _verdict(facts: dict[str, Any]) -> str:
    accepted = counted(facts["accepted"], "artifact")
    convergence = _convergence(facts)
    if facts["passed"]:
        return f"PASSED: {accepted} accepted, none lost{'' if facts['converged'] else ', but ' + convergence}"
    if facts["violations"]:
        return f"FAILED: {counted(len(facts['violations']), 'invariant violation')}"
    if facts["lost"]:
        return f"FAILED: {accepted} accepted, {facts['lost']} would have been lost"
    return f"FAILED: {convergence}, so it misses --converge-within"


def _convergence(facts: dict[str, Any]) -> str:
    if facts["converged"]:
        return f"the cluster converged {facts['converged_seconds']:.0f} s after the workload ended"
    return "the cluster did not converge"


def _print_report(facts: dict[str, Any]) -> None:
    shown = facts | {
        "coverage": f"{facts['coverage']:.4f}",
        "seconds_to_full": f"{facts['seconds_to_full']:.2f}",
        "copies_per_node": f"{facts['copies_per_node']:.2f}",
        "bytes_per_node_per_second": f"{in_bytes(facts['bytes_per_node_per_second'])}/s",
        "violations": len(facts["violations"]),
    }
    measured = [(name, shown[name]) for name in MEASURES] + list(facts["figures"].items())
    print_table(["measure", "value"], [(name.replace("_", " "), value) for name, value in measured])
    for violation in facts["violations"]:
        print_plain(f"violation: {violation}")
    if facts["scenario"] == WHAT_IF:
        _print_hosts(facts)
        _print_lags(facts)
    print(f"\n{_convergence(facts).capitalize()}.")
    for obstacle in facts["obstacles"][:LISTED_MAX]:
        print_plain(f"obstacle: {obstacle['why']}")
    print_omitted(facts["obstacles"], OMITTED)
    _print_losses(facts)
    _print_further_failures(facts)
    sys.stdout.flush()  # the reruns that follow can take a while


def _print_explained(facts: dict[str, Any], over: bool, seconds: float) -> None:
    if facts["shrunk"] and facts["shrunk"]["reproduce"] != facts["reproduce"]:
        print(f"smallest run found that breaks the same rule: {facts['shrunk']['reproduce']}")
    if facts["lost"]:
        print()
        _print_remedies(facts)
    if over:
        print(f"Not everything was tried in {in_time(seconds)}: `--remedies 10m` gives it more time.")
    print(f"\n{_verdict(facts)}")


def _print_losses(facts: dict[str, Any]) -> None:
    if not facts["losses"]:
        return
    rows = []
    for loss in facts["losses"][:LISTED_MAX]:
        receipts = f"{loss['receipts']} of {loss['needed']}"
        rows.append((loss["name"], in_bytes(loss["size"]), f"{loss['accepted_seconds']:.1f} s", receipts, loss["why"]))
    print_table(
        ["lost artifact", "size", "accepted at", "receipts", "why"],
        rows,
        right=["size", "accepted at"],
        spare=["accepted at", "size"],
        separate=True,
    )
    print_omitted(facts["losses"], OMITTED)


def _print_hosts(facts: dict[str, Any]) -> None:
    columns = ["sent", "received", "control", "disk", "peak disk"]
    rows = []
    for host in facts["hosts"]:
        sizes = (in_bytes(host[f"{column.replace(' ', '_')}_bytes"]) for column in columns)
        rows.append((host["host"], host["role"], *sizes))
    print_table(["host", "role", *columns], rows, right=columns, spare=["role"], separate=True)


def _print_lags(facts: dict[str, Any]) -> None:
    columns = ["median lag", "longest", "arrived", "missing"]
    rows = []
    for lag in facts["lags"]:
        times = (in_time(lag[name]) if lag["arrived"] else "-" for name in ("median_seconds", "max_seconds"))
        until = f"on {lag['role']}" if lag["role"] else "durable"
        rows.append((lag["kind"], until, *times, lag["arrived"], lag["missing"]))
    print_table(["kind", "until", *columns], rows, right=columns, separate=True)


def _print_further_failures(facts: dict[str, Any]) -> None:
    """Print the expected loss if more machines died right after the simulated failures."""
    if facts["perils"]:
        rows = [(row["deaths"], f"{row['lost_mean']:.2f}", row["lost_most"]) for row in facts["perils"]]
        columns = ["further machines lost", "durable artifacts lost on average", "at most"]
        print_table(columns, rows, right=columns, separate=True)


def _print_remedies(facts: dict[str, Any]) -> None:
    if facts["remedies"]:
        rows = [(remedy["setting"], remedy["lost"]) for remedy in facts["remedies"]]
        print_table(["the same run with", "would lose"], rows, right=["would lose"])
    else:
        print("No setting that was tried would have saved any of the lost artifacts.")
    if early := sum(loss["receipts"] < loss["needed"] for loss in facts["losses"]):
        print(f"{early} of {facts['lost']} were not durable yet: `spore put --wait K` waits until an artifact is.")
