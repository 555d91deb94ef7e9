"""The demo's `spore run`: a trainer is preempted on one node, loses its disk, and finishes on another."""

import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from node.cli.demo import trainer
from node.cli.demo.local_fleet import COMMAND_SECONDS_MAX, PACKAGE_ROOT, LocalFleet, LocalFleetError
from node.run import EXIT_PREEMPTED

NAME = "run7"
PAUSE_SECONDS = 0.03
ENDLESS, FURTHER_STEPS = 10**6, 15


@dataclass(slots=True)
class TrainingRun:
    """Runs the same trainer on two nodes. Its methods raise LocalFleetError if `spore run` breaks a promise."""

    fleet: LocalFleet
    say: Callable[[str], None]
    step: int = 0  # at which the trainer was preempted

    def preempt_on(self, node: str) -> None:
        log = self.fleet.folder / "run.log"
        with log.open("wb") as out:
            process = type(self.fleet).popen(
                self._command(node, ENDLESS, PAUSE_SECONDS),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                cwd=PACKAGE_ROOT,
            )
        try:
            self.fleet.until(lambda: "saved 20" in log.read_text() or process.poll() is not None, "the trainer saves")
        finally:
            process.terminate()
            code = process.wait(COMMAND_SECONDS_MAX)
        ended = re.search(r"ends at (\d+)", log.read_text())
        if code != EXIT_PREEMPTED or ended is None:
            raise LocalFleetError(f"`spore run` on {node} exited with {code} after SIGTERM; see {log}")
        self.step = int(ended[1])
        shutil.rmtree(self._outputs(node))
        self.say(f"`spore run` on {node} was preempted at step {self.step} and exited with {code}; deleted its outputs")

    def finish_on(self, node: str) -> None:
        steps = self.step + FURTHER_STEPS
        done = self.fleet.run(self._command(node, steps, 0))
        expected = (f"begins at {self.step}\n", f"ends at {steps} with {trainer.weights_after(steps).hex()}\n")
        if done.returncode or not all(line in done.stdout for line in expected):
            raise LocalFleetError(f"{NAME} did not continue at step {self.step} on {node}: {done.stdout}{done.stderr}")
        self.say(f"`spore run` on {node} continued at step {self.step}, and ended as an uninterrupted run would")

    def _command(self, node: str, steps: int, pause_seconds: float) -> list[str]:
        outputs, data = str(self._outputs(node)), str(self.fleet.nodes[node].folder)
        spore = [sys.executable, "-m", "node.cli", "run", "--name", NAME, "--dir", outputs, "--data-dir", data]
        return [*spore, "--", sys.executable, "-I", trainer.__file__, outputs, str(steps), str(pause_seconds)]

    def _outputs(self, node: str) -> Path:
        return self.fleet.folder / f"project-on-{node}/outputs"
