"""A run that only a bucket stores."""

import json
import subprocess
import sys
from typing import Any

from node.base.ipc.client import Client
from tests.support.clusters.rented import SECONDS_MAX, SPORE, Machine
from tests.support.paths import ROOT

# Ignores its checkpoint, saves each step that is written to the file `next`, and keeps only the last save.
TRAINER = """
import os, pathlib, sys, time, zipfile
out = pathlib.Path(sys.argv[1])
order = out.parent / "next"
print("resumes from", os.path.basename(os.environ.get("SPORE_RESUME_FROM", "nothing")), flush=True)
while True:
    while not order.exists():
        time.sleep(0.01)
    step = order.read_text()
    order.unlink()
    if step == "end":
        sys.exit(3)
    old = list(out.glob("step-*.pt"))
    with zipfile.ZipFile(out / f"step-{step}.pt", "w") as file:
        file.writestr("data.pkl", os.urandom(1000))
    for path in old:
        path.unlink()
    print("saved", step, flush=True)
"""


class Run:
    """The run `solo` on one machine."""

    def __init__(self, machine: Machine, url: str) -> None:
        self.machine, self.url = machine, url

    def start(self) -> str:
        """Return the checkpoint that the trainer is given."""
        command = [sys.executable, "-c", TRAINER, self.machine.outputs]
        self.machine.start("solo", command, "--to", self.url, "--no-require-resume")
        return self.machine.heard(r"resumes from (\S+)\n")[1]

    def save(self, *steps: int) -> None:
        """Save each step, and wait until the bucket has it."""
        (node,) = (self.machine.data / "runs").glob("solo-*")
        for step in steps:
            self._order(str(step))
            self.machine.heard(f"saved {step}\n")
            with Client(node) as client:
                assert client.ask("snapshot", name="solo", timeout_seconds=SECONDS_MAX)["durable"]

    def end(self) -> None:
        self._order("end")
        assert self.machine.wait() == 3, self.machine.said()

    def _order(self, text: str) -> None:
        (self.machine.disk / "next").write_text(text)
        (self.machine.disk / "next").rename(self.machine.outputs.parent / "next")

    def restore(self, *words: object, code: int = 0) -> str:
        return self.spore("restore", "solo", *words, code=code)

    def spore(self, *words: object, code: int = 0) -> str:
        command = [*SPORE, *map(str, words), "--to", self.url]
        done = subprocess.run(command, env=self.machine.env, cwd=ROOT, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    def listed(self) -> list[dict[str, Any]]:
        return list(json.loads(self.restore("--list", "--json")))
