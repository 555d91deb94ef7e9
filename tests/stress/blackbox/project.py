"""A user's project directory under `spore watch`. A replacement machine restores it and continues it."""

import itertools
import json
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from random import Random

from tests.stress.blackbox import fingerprints
from tests.stress.blackbox.cluster import Cluster, Machine, log, retry
from tests.stress.blackbox.oracle import Rule, Violation
from tests.stress.blackbox.tree_history import Tree, TreeHistory
from tests.support.programs.checkpoints import safetensors

SIZES = (200, 200, 30_000, 1_200_000)  # mostly files that travel in packs
FILES_MAX, CHECKPOINTS_KEPT = 8, 2
SAMPLE_BYTES = 64  # enough random bytes to find a file inside a pack
RESTORE_SECONDS = 30


def tree_of(top: Path) -> Tree:
    """Return the fingerprints of a project's files and checkpoints. A torn checkpoint matches no recorded one."""
    found = {f"samples/{path.name}": fingerprints.of_bytes(path.read_bytes()) for path in top.glob("samples/*")}
    for folder in (path for path in top.iterdir() if path.name != "samples"):
        found[folder.name] = fingerprints.of_files({path.name: path.read_bytes() for path in folder.iterdir()})
    return found


def judge_restore(machine: Machine, history: TreeHistory) -> list[Violation]:
    """Restore a project through any machine into a new directory, and compare that with its history."""
    with tempfile.TemporaryDirectory() as directory:
        target = Path(directory, "restored")
        result = machine.spore("restore", history.name, target, give_up_seconds=RESTORE_SECONDS)
        if not result.ok:
            return [Violation(Rule.LOST, f"`restore {history.name}` fails on {machine.label}: {result}")]
        return history.judge(tree_of(target))


class Project:
    """Its user's lock must be held during each call."""

    def __init__(self, cluster: Cluster, machine: Machine, random: Random) -> None:
        self._cluster, self._machine, self._random = cluster, machine, random
        self._top, self._outside = machine.project, machine.project.with_suffix(".tmp")
        name = f"project-{machine.slot}"
        if name in cluster.projects:
            retry(lambda: machine.spore("restore", name, self._top), f"{name} cannot be restored on {machine.label}")
            for violation in cluster.projects[name].judge(tree_of(self._top)):
                cluster.oracle.report(violation.rule, violation.detail)
        self.history = cluster.projects.setdefault(name, TreeHistory(name))
        self._steps = itertools.count(1_000 * len(cluster.all_machines))
        (self._top / "samples").mkdir(parents=True, exist_ok=True)
        retry(lambda: machine.spore("watch", self._top, "--name", name), f"`watch` fails on {machine.label}")

    def change(self) -> None:
        """Write, replace or delete a file, or save a checkpoint."""
        path = f"samples/{self._random.randrange(FILES_MAX)}.dat"
        choice = self._random.random()
        if choice < 0.25:
            self._save_checkpoint()
        elif choice < 0.45 and path in self.history.current:
            (self._top / path).unlink()
            self._record(path, None)
        else:
            self._outside.write_bytes(content := self._content())
            self._outside.rename(self._top / path)
            self._record(path, fingerprints.of_bytes(content))

    def _save_checkpoint(self) -> None:
        """Save file by file, as the Hugging Face Trainer does, and delete the oldest checkpoints."""
        step, weights = next(self._steps), self._content()
        folder = self._top / f"checkpoint-{step}"
        files = {
            "model.safetensors": safetensors({"w": len(weights)})[: -len(weights)] + weights,
            "config.json": b"{}",
            fingerprints.CHECKPOINT_MARKER: json.dumps({"global_step": step}).encode(),
        }
        folder.mkdir()
        for name, content in files.items():
            (folder / name).write_bytes(content)
        self._record(folder.name, fingerprints.of_files(files))
        for old in [path for path in self.history.current if path.startswith("checkpoint-")][:-CHECKPOINTS_KEPT]:
            shutil.rmtree(self._top / old)
            self._record(old, None)

    def _content(self) -> bytes:
        return self._random.randbytes(self._random.choice(SIZES))

    def _record(self, path: str, fingerprint: str | None) -> None:
        self.history.changed(path, fingerprint)
        log.info("%s has %s at %s of %s", self._machine.label, fingerprint, path, self.history.name)

    def wait(self, seconds: float) -> None:
        if self._machine.spore("watch", self._top, "--name", self.history.name, "--wait", "--timeout", seconds).ok:
            self._cluster.oracle.acknowledged((), "watch --wait")
            self.acknowledge("watch --wait")

    def acknowledge(self, command: str) -> None:
        """Record that the directory was reported as durable, and check that other machines have its bytes."""
        self.history.acknowledged()
        files = (*self._top.glob("samples/*"), *self._top.glob("*/model.safetensors"))
        missing = {path.read_bytes()[-SAMPLE_BYTES:]: path for path in files}
        others = [machine for machine in self._cluster.machines.values() if machine is not self._machine]
        for machine in others * 2:  # one scan can miss a file that an agent renames at that moment
            for folder, _, names in os.walk(machine.root / ".spore") if missing else ():
                for name in names:
                    with suppress(OSError):
                        content = Path(folder, name).read_bytes()
                        missing = {sample: path for sample, path in missing.items() if sample not in content}
        for path in missing.values():
            detail = f"`{command}` on {self._machine.label} succeeded while no other machine had {path}"
            self._cluster.oracle.report(Rule.PREMATURE, detail)

    def check(self) -> None:
        """Report a directory that differs from what its user wrote: spore must never write into it."""
        if tree_of(self._top) != self.history.current:
            self._cluster.oracle.report(Rule.MODIFIED, f"{self.history.name} on {self._machine.label}")
