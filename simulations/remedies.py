"""Finds settings that reduce the artifacts lost in a simulation of user-specified faults.

Each candidate changes one setting of the hosts file and repeats the run with the same seed, artifacts and faults.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from protocol.fleet import Bandwidth, Fleet
from simulations.reporting.report import Report
from simulations.scenarios import Case, run_case
from simulations.workloads.script import actions_of

MORE_COPIES = 3  # added to min_copies; more would cost too much disk space
FASTER = 4  # the factor by which the egress limit is raised


@dataclass(frozen=True, slots=True)
class Remedy:
    """One setting, and how many artifacts the same run loses with it."""

    setting: str
    lost: int


def remedies(case: Case, report: Report) -> tuple[Remedy, ...]:
    """Return the settings that reduce the losses, best first."""
    return tuple(sorted(tried(case, report), key=lambda remedy: remedy.lost))


def tried(case: Case, report: Report) -> Iterator[Remedy]:
    """Yield the settings that reduce the losses. Each candidate takes a whole run."""
    if case.fleet is None or not report.lost:
        return
    for setting, fleet in _candidates(case, report):
        lost = run_case(replace(case, fleet=fleet)).lost
        if lost < report.lost:
            yield Remedy(setting, lost)


def _candidates(case: Case, report: Report) -> Iterator[tuple[str, Fleet]]:
    fleet = case.fleet
    assert fleet is not None
    killed = {name for action in actions_of(case.requests, case.with_guests(fleet)) for name in action.here}
    yield from _more_copies(fleet)
    yield from _known_as_ephemeral(fleet, killed)
    yield from _faster(fleet, sorted({loss.origin for loss in report.losses if loss.receipts < loss.needed}))
    yield from _no_longer_excluded(fleet, killed)


def _more_copies(fleet: Fleet) -> Iterator[tuple[str, Fleet]]:
    now = fleet.routing.min_copies
    for copies in range(now + 1, now + MORE_COPIES + 1):
        kinds = tuple(replace(k, min_copies=max(k.min_copies, copies) if k.min_copies else None) for k in fleet.kinds)
        yield f"min_copies: {copies}", replace(fleet, routing=replace(fleet.routing, min_copies=copies), kinds=kinds)


def _known_as_ephemeral(fleet: Fleet, killed: set[str]) -> Iterator[tuple[str, Fleet]]:
    """Mark the killed hosts as ephemeral, so that their copies do not count while persistent stores are available."""
    names = [name for name in sorted(killed) if name in fleet.hosts and not fleet.hosts[name].ephemeral]
    groups = {fleet.hosts[name].nfs_group for name in names} - {None}
    if names and not groups:
        hosts = {n: replace(host, ephemeral=True) if n in names else host for n, host in fleet.hosts.items()}
        yield f"ephemeral_hosts: [{', '.join(names)}]", replace(fleet, hosts=hosts)


def _faster(fleet: Fleet, origins: list[str]) -> Iterator[tuple[str, Fleet]]:
    """Raise the egress limits of the origins that died with transfers pending."""
    hosts = dict(fleet.hosts)
    shown = []
    for name in origins:
        rate = fleet.egress_bytes_per_second(name)
        if rate is not None and name in hosts:
            hosts[name] = replace(hosts[name], bandwidth_limit=Bandwidth(rate * FASTER))
            shown.append(f"{name}: {{bandwidth_limit_mbps: {rate * FASTER // 1_000_000}}}")
    if shown:
        yield ", ".join(shown), replace(fleet, hosts=hosts)


def _no_longer_excluded(fleet: Fleet, killed: set[str]) -> Iterator[tuple[str, Fleet]]:
    for name in sorted(fleet.hosts):
        if fleet.hosts[name].excluded and name not in killed:
            hosts = {**fleet.hosts, name: replace(fleet.hosts[name], excluded=False)}
            yield f"exclude_from_sync without {name}", replace(fleet, hosts=hosts)
