"""Runs a plan: rounds in which users work during faults, followed by the final check."""

import logging
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from tests.stress.blackbox import audit, faults
from tests.stress.blackbox.cluster import ISSUER, SLOTS, Cluster, Machine, StuckError, log, provisioned, retry
from tests.stress.blackbox.faults import Fault
from tests.stress.blackbox.oracle import Oracle, Rule, Violation
from tests.stress.blackbox.workload import PAUSE_SECONDS, User

SAFE_SECONDS = 20  # the deadline of a `safe` that is expected to succeed
WRITTEN_MIB_PER_SECOND = 2  # by all users together; only `fill_disk` may leave the cluster without space


@dataclass(frozen=True, slots=True)
class Round:
    """Faults that overlap. The amount of work depends on `seconds`, and not on the speed of the test machine."""

    faults: Sequence[tuple[Fault, str]] = ()  # each with the slot of its machine
    seconds: float = 2
    destroy: str = ""  # the slot whose machine is destroyed as soon as `safe` allows it
    keep_name: bool = True  # whether the replacement joins under the same node name

    def __str__(self) -> str:
        parts = [f"{fault.__name__} {slot}" for fault, slot in self.faults]
        return ", ".join([*parts, *([f"destroy {self.destroy}"] if self.destroy else []), f"{self.seconds:.0f} s"])


@dataclass(frozen=True, slots=True)
class Outcome:
    violations: list[Violation]
    counts: Counter[str]  # the faults that took place and the acknowledgements, by name
    directory: Path  # contains the logs; it is kept only if there are violations

    def __str__(self) -> str:
        counts = ", ".join(f"{name}: {count}" for name, count in sorted(self.counts.items()))
        verdict = f"failed; the logs are in {self.directory}" if self.violations else "passed"
        return "\n".join([*map(str, self.violations), f"{verdict} ({counts})"])


SHORT_PLAN = (
    Round(),
    Round([(faults.fill_disk, "c"), (faults.pause, "a")]),
    Round([(faults.damage_replica, "a"), (faults.terminate, "d")]),
    Round([(faults.isolate, "b")], destroy="b"),
    Round([(faults.damage_manifest, "c"), (faults.damage_log, "d")]),
)


def random_plan(seed: int, rounds: int) -> list[Round]:
    """Return rounds with two faults each, on different machines."""
    random, plan = Random(f"{seed}/plan"), [Round()]
    for _ in range(rounds):
        first, second = random.sample(SLOTS, 2)
        seconds = random.choice([3, 8, 25])  # the longest lets the peers declare a node dead
        disturbance = random.choice([*faults.PARTITIONS, faults.fill_disk])
        if first != ISSUER and random.random() < 0.4:
            # No damage here: `safe` cannot know about a flipped bit that no agent has read yet.
            chosen = [(disturbance, first), (random.choice(faults.OUTAGES), second)][: random.randint(1, 2)]
            plan.append(Round(chosen, seconds, destroy=first, keep_name=random.random() < 0.5))
        else:
            other = random.choice([*faults.OUTAGES, *faults.DAMAGE])
            plan.append(Round([(disturbance, first), (other, second)], seconds))
    return plan


def run(seed: int, plan: Sequence[Round]) -> Outcome:
    """Run a plan on a new cluster. The seed fixes the settings and the choices, but not the timing."""
    random, oracle, counts = Random(seed), Oracle(), Counter[str]()
    directory = Path(tempfile.mkdtemp(prefix="spore-blackbox-"))  # short, for the paths of the Unix sockets
    ephemeral = SLOTS[len(SLOTS) - random.randint(0, 2) :]
    differences: list[Violation] = []
    with logging_history(directory), provisioned(directory, oracle, _settings(random), ephemeral) as cluster:
        cluster.disk_mib += WRITTEN_MIB_PER_SECOND * round(sum(each.seconds for each in plan))
        with ExitStack() as cleanup, reporting_stuck(oracle):
            differences = _Scenario(cluster, seed, counts, cleanup).play(plan)
        audit.check_logs(cluster)
    outcome = Outcome([*oracle.violations(), *differences], counts + oracle.acknowledgements, directory)
    if not outcome.violations:
        shutil.rmtree(directory)
    return outcome


class _Scenario:
    def __init__(self, cluster: Cluster, seed: int, counts: Counter[str], cleanup: ExitStack) -> None:
        self._cluster, self._seed, self._counts, self._cleanup = cluster, seed, counts, cleanup
        self._random = Random(f"{seed}/faults")
        self._users: dict[str, User] = {}  # by slot

    def play(self, plan: Sequence[Round]) -> list[Violation]:
        self._cluster.start()
        for machine in self._cluster.machines.values():
            self._add_user(machine)
        for number, planned in enumerate(plan):
            log.info("round %d: %s", number, planned)
            self._play_round(planned)
        log.info("final check")
        for user in self._users.values():
            with reporting_stuck(self._cluster.oracle):
                self._wait_until_safe(user)
        differences = audit.converge(self._cluster, self._random)
        for user in self._users.values():
            user.check_files()
            user.check_streams()
        self._counts["artifacts"] = len(self._cluster.oracle.required())
        self._counts["watched files"] = sum(len(each.current) for each in self._cluster.projects.values())
        return differences

    def _play_round(self, planned: Round) -> None:
        operations = round(planned.seconds / PAUSE_SECONDS / 2) + 3
        victim = self._users.get(planned.destroy)
        with ThreadPoolExecutor(len(SLOTS)) as pool:
            work = [pool.submit(user.work, operations) for user in self._users.values()]
            time.sleep(self._random.uniform(0, 2 * PAUSE_SECONDS))  # so that faults interrupt operations
            with ExitStack() as active:
                for fault, slot in planned.faults:
                    took_place = active.enter_context(fault(self._cluster, self._users[slot], self._random))
                    self._counts[fault.__name__] += took_place
                time.sleep(planned.seconds)
                if victim:
                    self._destroy(victim, insist=False)
            log.info("the faults have ended")
            for machine in self._cluster.machines.values():
                if not machine.destroyed:
                    machine.ensure_running()
            if victim and not victim.machine.destroyed:
                self._destroy(victim, insist=True)
        for finished in work:
            finished.result()
        if victim:
            self._add_user(self._cluster.replace(victim.machine, planned.keep_name))

    def _destroy(self, user: User, insist: bool) -> None:
        """Write new data, and destroy the machine immediately after a yes. Ask only once, unless `insist` is set."""
        with user.lock:
            user.append()
            user.save_checkpoint()
            user.project.change()
            if insist:
                self._wait_until_safe(user)
            elif not user.ask_safe().ok:
                return
            user.machine.stop()
            user.check_files()
            user.check_streams()
            user.close()
            user.machine.destroy()
        log.info("%s is destroyed", user.machine.label)
        self._counts["destroy"] += 1

    def _wait_until_safe(self, user: User) -> None:
        retry(lambda: user.ask_safe(SAFE_SECONDS), f"`safe` on {user.machine.label} says no in a healthy cluster")

    def _add_user(self, machine: Machine) -> None:
        user = self._users[machine.slot] = User(self._cluster, machine, self._seed)
        self._cleanup.callback(user.close)


def _settings(random: Random) -> dict[str, Any]:
    """Return the `sync_routing` section: limits that suit the small disks, and intervals that depend on the seed."""
    return {
        "min_free_bytes": "8 MiB",
        "flush_seconds": 3,
        "linger_seconds": 0,
        "auto_sync_interval_seconds": random.choice([2, 10, 60]),
        "gossip_interval_seconds": random.choice([2, 30]),
        "copy_max": random.choice(["512 KiB", "64 MiB"]),  # larger files are hard-linked instead of copied
    }


@contextmanager
def reporting_stuck(oracle: Oracle) -> Iterator[None]:
    try:
        yield
    except StuckError as error:
        oracle.report(Rule.STUCK, str(error))


@contextmanager
def logging_history(directory: Path) -> Iterator[None]:
    """Write every operation, command and fault to history.log, with times in UTC like those of the agents."""
    formatter = logging.Formatter("%(asctime)s %(message)s")
    formatter.converter = time.gmtime
    handler = logging.FileHandler(directory / "history.log")
    handler.setFormatter(formatter)
    log.setLevel(logging.INFO)
    log.propagate = False
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
        handler.close()
