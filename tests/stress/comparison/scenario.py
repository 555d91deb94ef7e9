"""Runs one seed: the same actions on real agents and on a plain directory, with a comparison after each round."""

import shutil
import tempfile
import time
import traceback
from contextlib import closing, nullcontext
from dataclasses import dataclass
from pathlib import Path
from random import Random

from tests.stress.comparison.cluster import SHORT_INTERVALS, Cluster
from tests.stress.comparison.history import OLD_DAYS, History
from tests.stress.comparison.journal import DifferenceError, Journal
from tests.stress.comparison.layout import EXPIRING_KINDS, LASTING_KINDS, RENTAL, SHARED_HOSTS, SITE_OF, SITES, WRITERS
from tests.stress.comparison.nfs import NfsHosts, nfs_hosts
from tests.stress.comparison.reference import Reference
from tests.stress.comparison.turns import Turns
from tests.support.clusters.agents import GENEROUS_SECONDS

STEPS = 14  # in a round
PAUSES_SECONDS = (0, 0, 0.1, 0.3, 1)
STEADY_SECONDS = 1.0
STATUS_SECONDS = 11.0  # `status` names a file only after ten seconds


@dataclass(frozen=True, slots=True)
class Plan:
    rounds: int = 3
    timeout_seconds: float = GENEROUS_SECONDS
    has_default_intervals: bool = False
    has_guests: bool = False
    released: tuple[str, ...] = ()  # the hosts that run the last release until the final comparison
    nfs: str = ""  # the mount options of the shared root, which is otherwise a local directory


@dataclass(frozen=True, slots=True)
class Outcome:
    seed: int
    seconds: float
    failure: str = ""

    def __str__(self) -> str:
        return f"seed {self.seed} ({self.seconds:.0f} s): {self.failure or 'equal'}"


def run(seed: int, plan: Plan) -> Outcome:
    """Run a seed in a temporary directory, which stays after a failure."""
    began = time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix=f"spore-comparison-{seed}-"))
    try:
        with nfs_hosts(plan.nfs) if plan.nfs else nullcontext() as nfs:
            _play(directory, Random(seed), plan, nfs)
    except Exception as error:
        why = str(error) if isinstance(error, DifferenceError) else traceback.format_exc()
        failure = f"{why}\n  history.log, the roots and the agents' logs are in {directory}"
        return Outcome(seed, time.monotonic() - began, failure)
    shutil.rmtree(directory)
    return Outcome(seed, time.monotonic() - began)


def _play(directory: Path, random: Random, plan: Plan, nfs: NfsHosts | None) -> None:
    common = random.choice([{}, {"expire_after": f"{3 * OLD_DAYS}d"}])  # no file is that old
    intervals = {} if plan.has_default_intervals else SHORT_INTERVALS
    cluster = Cluster(directory, intervals, common, random.choice(SHARED_HOSTS), plan.has_guests, nfs)
    if plan.released:
        cluster.keep_released(directory / "released", plan.released)
    reference = Reference(directory / "plain", {site: cluster.new_site(site) for site in SITES})
    history = History(random, cluster, reference, Journal(directory / "history.log", plan.timeout_seconds))
    turns = Turns(history)
    history.more_actions = [turns.rerun, turns.rerun, turns.delete_cut_off, turns.evaluate, turns.undelete]
    with closing(reference), closing(cluster):
        _begin(history, turns)
        expiry_round = random.randrange(plan.rounds)
        for number in range(plan.rounds):
            _play_round(history)
            if number == expiry_round:
                history.remove_old()
        _finish(history)


def _begin(history: History, turns: Turns) -> None:
    """Write files before any agent runs, start all hosts but one, and write the files that will expire."""
    random = history.random
    for kind in LASTING_KINDS:
        history.add_unnumbered(
            random.choice(history.cluster.writers(kind)), kind, age_days=random.choice([0, 1, 2 * OLD_DAYS])
        )
    late = random.choice(["actor", RENTAL, "holder", *SHARED_HOSTS])
    unready = SITE_OF[late] if late == history.cluster.database_host else late
    writers = [site for site in WRITERS if site != unready]
    first = random.choice(writers)
    history.add_unnumbered(first, random.choice([k for k in EXPIRING_KINDS if first in history.cluster.writers(k)]))
    turns.copy_old_disk(absent=late)
    history.start(*(host for host in SITE_OF if host != late))
    turns.await_first_records()
    for kind in EXPIRING_KINDS:
        history.add_unnumbered(random.choice([site for site in history.cluster.writers(kind) if site != unready]), kind)


def _play_round(history: History) -> None:
    """Take some steps, and compare. One host of the shared root may stay down meanwhile."""
    reference = history.reference
    for _ in range(STEPS):
        history.step()
        time.sleep(history.random.choice(PAUSES_SECONDS))
        reference.read_logs()
    if any(map(history.cluster.awaits_database_host, reference.items.values())):
        history.start(history.cluster.database_host)
    absent = history.random.choice(SHARED_HOSTS)
    history.start(*(host for host in history.cluster.down if host != absent))
    history.journal.expect_none(reference.differences, STEADY_SECONDS)
    history.journal.note("all sites equal the plain directory")
    for item in reference.items.values():
        item.changed_by.clear()


def _finish(history: History) -> None:
    """With all hosts running, the sites must stay equal, `status` must agree, and the expired files must leave."""
    cluster = history.cluster
    reference = history.reference
    journal = history.journal
    cluster.upgrade()
    history.start(*cluster.down)
    journal.expect_none(lambda: reference.differences() or cluster.undelivered(), STATUS_SECONDS)
    expiring = [item for item in reference.items.values() if item.kind in EXPIRING_KINDS]
    cluster.fleet.until(lambda: all(item.is_expired for item in expiring), "the files expire", GENEROUS_SECONDS)
    for item in expiring:
        journal.note(f"{item.path} has expired", item.path)
        reference.delete(item, spares_original=True)
    journal.expect_none(lambda: reference.differences() or cluster.undelivered() or cluster.tracebacks())
    journal.expect_none(cluster.conflict_copies)
