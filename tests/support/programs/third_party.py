"""Training programs that others wrote, and machines that run the lines of docs/guides/trainers.md without a network."""

from __future__ import annotations

import json
import os
import pickletools
import re
import shutil
import subprocess
import sys
import time
import zipfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.commands.restore import SnapshotChoice, restore
from node.run import EXIT_PREEMPTED
from storage.snapshots.entries import ASIDE, RESTORING
from tests.support.clusters.rented import SECONDS_MAX, Machine
from tests.support.paths import ROOT
from tests.support.programs import program_results

PROJECTS = ROOT / "tests/trainers/programs"
OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "HF_DATASETS_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "GRADIO_ANALYTICS_ENABLED": "False",
    "WANDB_MODE": "disabled",
    "YOLO_OFFLINE": "1",  # this also turns its analytics off
    "YOLO_AUTOINSTALL": "0",
}
WITH_ONLY_LOOPBACK = ("unshare", "--net", "sh", "-c", 'ip link set lo up && cd "$1" && eval "exec $2"', "sh")
# All that spore may say about a correct run. Any other line is a false warning, whether or not it has that word.
ROUTINE = (
    r"\S+ starts without a checkpoint",
    r"the files of \S+ are restored; .*",
    r"\S+ (is restored to|resumed from) .*",
    r"\S+ finds .* in its directory",
    r"passing .* to the trainer of .*",
    r"if the script has drawn any unseeded random numbers, they repeat those of the first attempt",
    r"the agent goes on counting from step .*",
    r".*; the command has \d+ s to exit",
    r"the command is saving, so the signal waits .*",
    r"the trainer saved step \d+ after SIGTERM",
    r"waiting (until \S+ is safe|up to \d+ s).*",
    r"\S+ (was preempted|finished), and its files are safe.*",
)
# The files of a save, unlike a log or a trajectory.
SAVE = r"\S*(CKPT\+|checkpoint-|\.ckpt|\.pt|\.zip|\.h5|training_metadata\.json|\.chk|\.cpt)\S*"
# These are true only if a save was interrupted, or if a machine was destroyed before its last writes were durable.
AFTER_INTERRUPTION = (
    rf"{SAVE} was not completed, and is stored as ~incomplete",
    rf"moved to \S+: {SAVE}",
    rf"\S+ was preempted, and is safe up to its unfinished save {SAVE}; .*",
    r"the last writes of .* are on no reachable node",
    r"the snapshot of .* cannot be assembled: no reachable node has some of its parts; restored the one from .*",
)


def trainer_step(path: Path) -> int:
    return json.loads(path.read_bytes())["global_step"]


def pickled_number(key: str) -> Callable[[Path], int]:
    """Return a function that reads a top-level number of a file from `torch.save`, without torch."""

    def read(path: Path) -> int:
        with zipfile.ZipFile(path) as archive:
            pickled = archive.read(next(name for name in archive.namelist() if name.endswith("/data.pkl")))
        values = [value for operation, value, _ in pickletools.genops(pickled) if "PUT" not in operation.name]
        return values[values.index(key) + 1]

    return read


def keras_epoch(path: Path) -> int:
    return json.loads(path.read_bytes())["epoch"] if path.suffix == ".json" else number_in_name(path)


def number_in_name(path: Path) -> int:
    return int(re.findall(r"[0-9]+", path.name)[0])


@dataclass(frozen=True)
class Program:
    """`title` is its row in the guide. `step_of` reads the progress from a file that matches one of `saves`."""

    title: str
    environment: str  # below the tests' own virtual environment
    data: str  # the argument of make_data.py
    saves: tuple[str, ...]
    step_of: Callable[[Path], int]
    own_line: str = ""  # by default, the line is read from the guide

    @property
    def line(self) -> str:
        if self.own_line:
            return self.own_line
        guide = (ROOT / "docs/guides/trainers.md").read_text()
        return re.findall(rf"^\| {self.title} \|.*\| `(spore run .*)` \|$", guide, re.MULTILINE)[0]

    @property
    def line_without_resume(self) -> str:
        if self.title == "Keras":
            return f"env NO_BACKUP=1 SPORE_REQUIRE_RESUME=0 {self.line}"
        line = re.sub(r" --resume-args '.*?'| --auto-resume", "", self.line)
        return line.replace(" -- ", " --no-auto-resume --no-require-resume -- ")

    def option(self, name: str) -> str:
        return re.findall(rf" {name} (\S+)", self.line)[0]

    def steps(self, directory: Path, since: float = 0) -> list[int]:
        """Return the steps of the saves in a directory that were written after a time."""
        steps = []
        # Unlike `rglob`, `os.walk` skips a directory that is deleted meanwhile.
        listed = [Path(top, name) for top, folders, files in os.walk(directory) for name in (*folders, *files)]
        for path in (path for pattern in self.saves for path in listed if path.match(pattern)):
            with suppress(OSError, ValueError, zipfile.BadZipFile):  # the program is writing or deleting it
                if path.stat().st_mtime > since and {ASIDE, RESTORING}.isdisjoint(path.parts):
                    steps.append(self.step_of(path))
        return steps

    @property
    def bin(self) -> Path:
        return Path(sys.prefix, self.environment, "bin")

    def make_data(self, directory: Path) -> Path:
        assert self.bin.exists(), f"`make release-check` installs it, with tests/setup/{self.environment}.sh"
        directory.mkdir()
        if self.data:
            line = f"{self.bin}/python {PROJECTS}/make_data.py {self.data}"
            command = [*WITH_ONLY_LOOPBACK, directory, line]
            subprocess.run(command, env=os.environ | OFFLINE, check=True, timeout=SECONDS_MAX)
        return directory


STATE, CKPT = ("trainer_state.json",), ("*.ckpt",)
PROGRAMS = {
    "trl": Program("TRL", "trainers", "text", STATE, trainer_step),
    "lightning_cli": Program("LightningCLI", "trainers", "", CKPT, pickled_number("global_step")),
    "keras": Program("Keras", "trainers", "", ("training_metadata.json", "epoch-*.h5"), keras_epoch),
    "llama_factory": Program("LLaMA-Factory", "programs", "text", STATE, trainer_step),
    "sentence_transformers": Program("Sentence Transformers", "programs", "text", STATE, trainer_step),
    "chemprop": Program("Chemprop", "programs", "molecules", CKPT, pickled_number("global_step")),
    "ultralytics": Program("Ultralytics", "programs", "images", ("last.pt",), pickled_number("epoch")),
    "rl_zoo3": Program("rl_zoo3", "programs", "", ("*_steps.zip",), lambda path: int(path.name.split("_")[2])),
}
# These programs load their own state, and their results are reproducible.
SELF_RESUMING = {
    "openmm": Program(
        "OpenMM",
        "programs",
        "",
        ("state.chk",),
        program_results.openmm_step,
        "spore run --name openmm --dir outputs --checkpoints state.chk -- python simulate.py",
    ),
    "gromacs": Program(
        "GROMACS",
        "programs",
        "argon",
        ("md.cpt",),
        program_results.gromacs_step,
        "spore run --name gmx --dir outputs --checkpoints md.cpt -- "
        "gmx mdrun -s md.tpr -deffnm outputs/md -cpi outputs/md.cpt",
    ),
    "speechbrain": Program(
        "SpeechBrain",
        "programs",
        "",
        ("CKPT+*",),
        program_results.speechbrain_epoch,
        "spore run --name speech --dir results --checkpoints 'CKPT+*' -- python train.py",
    ),
    "optuna": Program(
        "Optuna",
        "programs",
        "text",
        ("study.db",),
        program_results.optuna_trial_count,
        "spore run --name study --dir outputs --auto-resume --no-require-resume -- python search.py",
    ),
}
ALL_PROGRAMS = PROGRAMS | SELF_RESUMING


class ProgramMachine(Machine):
    """A machine with one program's project. Its agent has the host's network, and `spore run` has only loopback."""

    def __init__(self, disk: Path, name: str, data: Path) -> None:
        program = ALL_PROGRAMS[name]
        path = os.pathsep.join([str(program.bin), str(Path(sys.prefix, "bin")), os.environ["PATH"]])
        super().__init__(disk, OFFLINE | {"PATH": path, "HOME": str(disk / "home"), "KERAS_BACKEND": "torch"})
        self.env.pop("PYTEST_CURRENT_TEST", None)  # Ultralytics would behave as in its own tests
        (disk / "home/.config").mkdir(parents=True)
        self.program = program
        self.project = self.outputs.parent
        self.outputs = self.project / program.option("--dir")
        shutil.copytree(PROJECTS / name, self.project, dirs_exist_ok=True)
        shutil.copytree(data, self.project / "data")

    def enter(self, line: str) -> ProgramMachine:
        """Start a shell line in the project's directory, with an empty log."""
        self._log.write_text("")
        self.process = self._spawn([*WITH_ONLY_LOOPBACK, str(self.project), line], self._log)
        return self

    def first_saved_step(self, line: str) -> int:
        """Start a shell line, and wait for its first save."""
        began = time.time()
        self.enter(line)

        def saved() -> list[int]:
            assert self.process.poll() is None, self.said()
            return self.program.steps(self.outputs, since=began)

        return min(self.until(saved, "the program saves"))

    def preempt(self) -> None:
        """Send SIGTERM to `spore run`, which must then call the files safe."""
        self.process.terminate()
        assert self.wait() == EXIT_PREEMPTED, self.said()
        self.heard("its files are safe|is safe up to its unfinished save")

    def false_warnings(self, *expected: str) -> list[str]:
        """Return spore's lines that are neither routine nor expected. A line may follow a progress bar."""
        allowed = "|".join([*ROUTINE, *AFTER_INTERRUPTION, *expected])
        lines = re.findall(r"spore: (.*)", self.said())
        print(*lines, sep="\n")
        return [line for line in lines if not re.fullmatch(allowed, line)]


class DurableSaves:
    """Reads the step of a run's newest durable snapshot from the files that a keeper restores."""

    def __init__(self, fleet: LocalFleet, program: Program, scratch: Path) -> None:
        self._fleet, self._program, self._scratch = fleet, program, scratch
        self._steps: dict[str, int] = {}

    def step(self) -> int:
        name = self._program.option("--name")
        try:
            rows = self._fleet.ask("keeper-1", "snapshots", name=name)
            snapshot = next((row["snapshot"] for row in rows if row["durable"]), None)
            if snapshot is not None and snapshot not in self._steps:
                restore(
                    self._fleet.nodes["keeper-1"].folder,
                    name,
                    self._scratch / snapshot,
                    SnapshotChoice(snapshot=snapshot),
                )
                self._steps[snapshot] = max(self._program.steps(self._scratch / snapshot), default=0)
        except CommandError:  # there is no snapshot yet, or a newer one has just replaced it
            pass
        return max(self._steps.values(), default=0)
