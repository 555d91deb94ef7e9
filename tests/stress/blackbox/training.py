"""Runs a plan of trainers' mistakes: several runs at a time, each checked after every mistake."""

import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from random import Random

from tests.stress.blackbox import audit, mistakes
from tests.stress.blackbox.cluster import GUEST_SLOT, ISSUER, PATIENCE_SECONDS, SLOTS, Cluster, log, provisioned
from tests.stress.blackbox.mistakes import Mistake
from tests.stress.blackbox.oracle import Oracle
from tests.stress.blackbox.runs import Run
from tests.stress.blackbox.scenario import Outcome, logging_history, reporting_stuck
from tests.stress.blackbox.trainer import FILE, FOLDERS

SETTINGS = {
    "min_free_bytes": "8 MiB",
    "linger_seconds": 0,
    "gossip_interval_seconds": 2,
    "settle_seconds": 0.1,
    "snapshot_seconds_min": 0.2,
}
RUNS = "run-*"  # the guest's scope
CUT_OFF = "d"  # the slot of the machine that returns late; nothing else runs there meanwhile
GUEST_PRUNING_SECONDS = 20.0  # the snapshots that members keep against a guest stay until the next attempt prunes them
CLOCK_SECONDS = (-240, 240, 3600)  # spore corrects up to five minutes


@dataclass(frozen=True, slots=True)
class Step:
    mistake: Mistake
    slot: str
    other_slot: str


@dataclass(frozen=True, slots=True)
class Story:
    """A run that begins well on the issuer, and the mistakes that follow."""

    layout: str
    steps: Sequence[Step]


@dataclass(frozen=True, slots=True)
class Plan:
    stories: Sequence[Story]  # only one may cut a machine off
    clocks: Sequence[tuple[str, int]] = ()  # slots, each with the error of its clock in seconds


SHORT_PLAN = Plan(
    [
        Story(FILE, [Step(mistakes.restart_from_zero, "b", "c")]),
        Story(FILE, [Step(mistakes.tear_saves, "c", "b"), Step(mistakes.reuse_name, "b", "c")]),
        Story(FOLDERS, [Step(mistakes.crash_in_a_loop, "b", "c")]),
        Story(FOLDERS, [Step(mistakes.clear_directory, GUEST_SLOT, "c")]),
        Story(FILE, [Step(mistakes.start_over_with_defaults, "b", "c"), Step(mistakes.resume_with_defaults, "c", "b")]),
        Story(FOLDERS, [Step(mistakes.start_over_with_defaults, "c", GUEST_SLOT)]),
        Story(FOLDERS, [Step(mistakes.return_late, CUT_OFF, "b")]),
    ],
    clocks=[("c", -240)],
)


def random_plan(seed: int, count: int) -> Plan:
    """Return four runs with `count` steps each."""
    random = Random(f"{seed}/mistakes")
    slots = [slot for slot in (*SLOTS, GUEST_SLOT) if slot != CUT_OFF]
    stories = []
    for number, layout in enumerate((FILE, FOLDERS) * 2):
        choices = random.choices([*mistakes.LOCAL, mistakes.resume], k=count)
        steps = [Step(mistake, *random.sample(slots, 2)) for mistake in choices]
        if number == seed % 2:
            steps[random.randrange(count)] = Step(mistakes.return_late, CUT_OFF, random.choice(slots))
        stories.append(Story(layout, steps))
    skewed = random.sample([slot for slot in (*SLOTS, GUEST_SLOT) if slot != ISSUER], 2)
    return Plan(stories, [(slot, random.choice(CLOCK_SECONDS)) for slot in skewed])


def run(plan: Plan) -> Outcome:
    """Run a plan on a new cluster with one guest."""
    oracle, counts = Oracle(), Counter[str]()
    directory = Path(tempfile.mkdtemp(prefix="spore-blackbox-"))
    with logging_history(directory), provisioned(directory, oracle, SETTINGS, ()) as cluster:
        cluster.clocks = dict(plan.clocks)
        with reporting_stuck(oracle):
            cluster.start()
            cluster.add_guest(RUNS)
            with ThreadPoolExecutor(len(plan.stories)) as pool:
                runs = [Run(cluster, f"run-{number}", story.layout) for number, story in enumerate(plan.stories)]
                for played in pool.map(_play, runs, plan.stories):
                    counts.update(played)
            cluster.ensure_running()
        audit.check_logs(cluster)
    outcome = Outcome(oracle.violations(), counts + oracle.acknowledgements, directory)
    if not outcome.violations:
        shutil.rmtree(directory)
    return outcome


def _play(run: Run, story: Story) -> list[str]:
    """Return the names of the mistakes that were made. A run stops at its first violation."""
    machines, played = run.cluster.machines, []
    with reporting_stuck(run.cluster.oracle):
        mistakes.train_well(run, machines[ISSUER])
        for step in story.steps:
            log.info("%s: %s on %s and %s", run.name, step.mistake.__name__, step.slot, step.other_slot)
            step.mistake(run, machines[step.slot], machines[step.other_slot])
            played.append(step.mistake.__name__)
            if not _converges(run, run.cluster):
                break
    return played


def _converges(run: Run, cluster: Cluster) -> bool:
    """Judge a run once its history is pruned. Gossip needs time, so a difference counts only if it persists."""
    deadline, witness = time.monotonic() + PATIENCE_SECONDS, cluster.machines[ISSUER]
    pruning_deadline = time.monotonic() + (GUEST_PRUNING_SECONDS if run.history.has_had_guest else PATIENCE_SECONDS)
    while True:
        is_late = time.monotonic() > deadline
        unsettled = ("surplus", "replicating") if time.monotonic() < pruning_deadline else ("replicating",)
        is_pruned = all(row["rule"] not in unsettled for row in run.listed(witness))
        if is_pruned or is_late:
            differences = run.judge(witness)
            for difference in differences:
                log.info("not converged: %s; kept: %s", difference, [row["kept"] for row in run.listed(witness)])
            if not differences or is_late:
                run.report(differences)
                return not differences
        time.sleep(1)
