"""A small trainer for `spore run`, the step that it has saved, and the kill of its attempt."""

import time
import zipfile
from contextlib import suppress

import psutil

from tests.support.clusters.rented import Machine

# Overwrites one file, like nanoGPT, and waits until each save is durable. It resumes only if the file `resume` exists.
TRAINER = """
import os, sys, time, zipfile
from node.base.ipc.client import Client
from pathlib import Path
folder, name = Path(sys.argv[1]), sys.argv[2]
saves, size = map(int, (folder.parent / "plan").read_text().split())
step = int(zipfile.ZipFile(folder / "ckpt.pt").read("step")) if (folder.parent / "resume").exists() else 0
print("begins at", step, flush=True)
for step in range(step + 1, step + saves + 1):
    with zipfile.ZipFile(folder / "ckpt.pt", "w") as file:
        file.writestr("step", str(step))
        file.writestr("weights", os.urandom(size))
    with Client(Path(os.environ["SPORE_DIR"])) as client:
        assert client.ask("snapshot", name=name, timeout_seconds=120)["durable"]
sys.exit(3)
"""


def step_in(folder):
    return int(zipfile.ZipFile(folder / "ckpt.pt").read("step"))


def kill(machine: Machine) -> None:
    """End all processes at once, as a power failure does."""
    for process in machine.freeze():
        with suppress(psutil.NoSuchProcess):
            process.kill()
    machine.wait()
    if not machine.to:
        machine.agent.wait()
        (machine.data / "agent.sock").unlink()
    time.sleep(0.02)  # file times are coarse
