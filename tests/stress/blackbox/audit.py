"""The final check of a cluster whose faults have ended."""

import json
import re
import time
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from random import Random

from tests.stress.blackbox.cluster import PATIENCE_SECONDS, Cluster, Machine, log, retry
from tests.stress.blackbox.oracle import MIN_COPIES, Observation, Rule, Violation, base_name
from tests.stress.blackbox.project import judge_restore
from tests.stress.blackbox.workload import fetch

FETCH_SECONDS = 30  # `get` may wait for a holder that no longer exists; the next observation tries again
PARALLEL_FETCHES = 4
MADE_ROOM = re.compile(r"all disks are full, so the cluster deleted (\S+)")


def converge(cluster: Cluster, random: Random) -> list[Violation]:
    """Observe the cluster until the oracle accepts its state, and return the differences that remain at the deadline.

    Gossip and repair need time, so a difference counts only if it persists.
    """
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        last_attempt = time.monotonic() > deadline
        cluster.ensure_running()
        differences = cluster.oracle.judge(_observe(cluster, random))
        for history in cluster.projects.values():
            differences += judge_restore(random.choice(list(cluster.machines.values())), history)
        for difference in differences:
            log.info("not converged: %s", difference)
        if not differences or last_attempt or cluster.oracle.violations():
            return differences
        time.sleep(5)


def check_logs(cluster: Cluster) -> None:
    """Report the first traceback in the log of each agent."""
    for machine in cluster.all_machines:
        _, found, rest = machine.log_file.read_text(errors="replace").partition("Traceback")
        if found:
            cluster.oracle.report(Rule.CRASHED, f"the agent of {machine.label} logged: {found}{rest[:1000]}")


def _observe(cluster: Cluster, random: Random) -> Observation:
    """Fetch every name that exists or should exist, each through a random machine."""
    machines, oracle = list(cluster.machines.values()), cluster.oracle
    disks = cluster.disks()  # before the fetches, which may create copies
    required = oracle.required()
    names = {version.name for version in required} | oracle.deleted_names()
    for machine in machines:
        names |= _listed(machine)
    spread = _spread(cluster, names, disks)

    def fetch_all(keys: Iterable[str], pattern: str, *options: str) -> dict[str, str]:
        with ThreadPoolExecutor(PARALLEL_FETCHES) as pool:
            results = {
                key: pool.submit(
                    fetch, random.choice(machines), pattern.format(key), *options, give_up_seconds=FETCH_SECONDS
                )
                for key in sorted(keys)
            }
        return {key: fingerprint for key, result in results.items() if (fingerprint := result.result())}

    fetched = fetch_all(names, "{}")
    for name, fingerprint in fetched.items():
        oracle.read(name, fingerprint)
    newest = fetch_all({version.series for version in required if version.series}, "{}/*/", "--newest")
    older = {name: _versions(random.choice(machines), name) for name in {v.name for v in oracle.required_history()}}
    logs = "".join(machine.log_file.read_text(errors="replace") for machine in cluster.all_machines)
    return Observation(fetched, newest, disks, spread, older, set(map(base_name, MADE_ROOM.findall(logs))))


def _versions(machine: Machine, name: str) -> set[str | None]:
    listed = machine.spore("versions", name, "--json")
    rows = json.loads(listed.stdout) if listed.ok else []
    return {fetch(machine, row["name"], "--version", row["digest"], give_up_seconds=FETCH_SECONDS) for row in rows}


def _spread(cluster: Cluster, names: Collection[str], disks: dict[str, set[str]]) -> set[str | None]:
    """Return the fingerprints of the databases that the disks alone restore without the origin and any other one."""
    found: set[str | None] = set()
    for version in (each for each in cluster.oracle.required() if each.name.startswith("game/")):
        others = disks.keys() - {version.machine}
        if sum(version.fingerprint in disks[other] for other in others) >= MIN_COPIES:
            continue  # the oracle needs no more than these plain files
        for name in (each for each in names if base_name(each) == version.name):
            if all(cluster.restored(name, version.machine, other) == version.fingerprint for other in others):
                found.add(version.fingerprint)
    return found


def _listed(machine: Machine) -> set[str]:
    rows = json.loads(retry(lambda: machine.spore("ls", "--json"), f"`ls` fails on {machine.label}").stdout)
    return {row["name"].rstrip("/") for row in rows if row["state"] == "live" and not row["name"].startswith("watch/")}
