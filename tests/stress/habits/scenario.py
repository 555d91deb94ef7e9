"""Runs the programs of many seeds on one rental, ends the rental, and collects the faults.

A seed mostly waits, so all seeds with the same ending and disks share a trainer and a rental.
"""

import json
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.stress.habits import oracle
from tests.stress.habits.plans import DISKS, ENDINGS, KINDS, disks_of, ending_of, writers_of
from tests.stress.habits.writers import Writer
from tests.support.clusters.default_pairs import RENTAL, TRAINER, DefaultPair, default_pair

FIRST_FLUSH_SECONDS = 30.0
KILL_SECONDS = 70.0  # each program's data begins to leave within a minute, and has ten seconds to arrive
SAFE_AFTER_SECONDS = 45.0  # the agent has copied the open files by then, so that later copies must replace these
SAFE_SECONDS = 5.0
NOTICE_SECONDS = 30  # as at GCP and Azure
LAST_STEP_SECONDS = 3.0  # after the notice
SETTLE_SECONDS = 10.0  # for the trainer to publish and retire copies


def run(folder: Path, seeds: Iterable[int], released_code: Path | None = None) -> list[str]:
    """Run seeds with equal disks, both endings at once. Return the faults, each with its seed."""
    seeds = list(seeds)
    (disks,) = {disks_of(seed) for seed in seeds}
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        futures = []
        for ending in ENDINGS:
            if chosen := [seed for seed in seeds if ending_of(seed) == ending]:
                fleet = stack.enter_context(default_pair(folder / f"{disks}-{ending}", KINDS, released_code))
                futures.append(pool.submit(Scenario(fleet, chosen).play))
        return [fault for future in futures for fault in future.result()]


class Scenario:
    def __init__(self, fleet: DefaultPair, seeds: list[int]) -> None:
        self.fleet = fleet
        self.ending = ending_of(seeds[0])
        self.disks = disks_of(seeds[0])
        self.faults: list[str] = []
        self.writers: list[Writer] = []
        for plan in (plan for seed in seeds for plan in writers_of(seed)):
            top = fleet.nodes[RENTAL].root if plan.place == "root" else self._watched(plan.seed)
            self.writers.append(Writer(plan, top))

    def play(self) -> list[str]:
        self._prepare()
        with ExitStack() as stack:
            for writer in self.writers:
                writer.start()
                stack.callback(writer.close)
            if self.ending == "kill":
                time.sleep(KILL_SECONDS)
                self.fleet.kill(RENTAL)
            else:
                time.sleep(SAFE_AFTER_SECONDS)
                self._check_safe()
                self._end_with_notice()
        self._check_copies()
        return [f"{self.disks} disks, {self.ending}, {fault}" for fault in self.faults]

    def _watched(self, seed: int) -> Path:
        return self.fleet.disk(RENTAL) / oracle.watch_name(seed)

    def _prepare(self) -> None:
        """Replicate the first whole states, and then fill the disks."""
        for writer in self.writers:
            if writer.plan.starts_whole:
                writer.program.create()
        for seed in {writer.plan.seed for writer in self.writers if writer.plan.place == "watch"}:
            self._watched(seed).mkdir(exist_ok=True)
            self.fleet.ask(RENTAL, "watch", path=str(self._watched(seed)), name=oracle.watch_name(seed))
        flushed = self.fleet.ask(RENTAL, "flush", deadline_seconds=FIRST_FLUSH_SECONDS)
        if not flushed["durable"]:
            self.faults.append(f"the first states were not replicated: {flushed['why']}")
        disks = DISKS[self.disks]
        for node, free_bytes in ((RENTAL, disks.rental_free_bytes), (TRAINER, disks.trainer_free_bytes)):
            if free_bytes is not None:
                self.fleet.fill_disk(node, free_bytes)

    def _check_safe(self) -> None:
        """`safe` must refuse because of each open file. It may name only one example in a watched directory."""
        answer = self.fleet.ask(RENTAL, "safe", deadline_seconds=SAFE_SECONDS)
        reasons = json.dumps([answer["lost"], answer["unprotected"]])
        for plan in (writer.plan for writer in self.writers if writer.program.keeps_open):
            named = plan.folder if plan.place == "root" else f"/{oracle.watch_name(plan.seed)}"
            if answer["safe"] or named not in reasons:
                self.faults.append(f"{plan}: `safe` does not refuse because of the open file")

    def _end_with_notice(self) -> None:
        for writer in self.writers:
            writer.required_step = writer.step
        self.fleet.give_notice(NOTICE_SECONDS)
        time.sleep(LAST_STEP_SECONDS)
        for writer in self.writers:
            if writer.plan.stops_in_notice:
                writer.stop()
                writer.write_step()
                writer.required_step = writer.step
        code = self.fleet.wait_for_rental()
        if code != 1 and any(writer.program.keeps_open for writer in self.writers):
            self.faults.append(f"the agent exited with {code}, although files were open")

    def _check_copies(self) -> None:
        suspects = [writer for writer in self.writers if oracle.faults_of(self.fleet, writer, self.ending)]
        if suspects:
            time.sleep(SETTLE_SECONDS)
        for writer in suspects:
            self.faults += [f"{writer.plan}: {fault}" for fault in oracle.faults_of(self.fleet, writer, self.ending)]
