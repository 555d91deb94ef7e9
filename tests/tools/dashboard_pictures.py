"""Takes the dashboard screenshots in docs/images from a real local cluster with two runs.

    python -m tests.tools.dashboard_pictures [FOLDER]

With FOLDER, it also writes full-page screenshots there, 390 and 1,400 pixels wide.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import durable, running, written
from tests.support.clusters.rented import Machine
from tests.support.paths import ROOT
from tests.support.programs.browser import Tab, browser

IMAGES = ROOT / "docs" / "images"
HOSTS = {
    "keeper": {"provider": "hetzner", "region": "fsn1", "role": "storage"},
    "office": {"provider": "on-prem", "region": "berlin", "role": "storage"},
}
# trainer.py DEMO OUTPUT FAILS_AT: saves every 100 steps, and resumes.
TRAINER = """
import os, pathlib, shutil, sys, time
sys.path.insert(0, sys.argv[1])
from trainer import read_checkpoint, save_checkpoint
output, resumed = pathlib.Path(sys.argv[2]), os.environ.get("SPORE_RESUME_FROM")
step = int(resumed.rpartition("-")[2]) if resumed and read_checkpoint(pathlib.Path(resumed)) else 0
while step != int(sys.argv[3]):
    time.sleep(1.2)
    step += 50
    print(f"step {step}  loss {0.9 + 400 / (step + 180):.4f}  lr 2.0e-05", flush=True)
    if step % 100 == 0:
        save_checkpoint(output / f"checkpoint-{step}")
        shutil.rmtree(output / f"checkpoint-{step - 200}", ignore_errors=True)
raise MemoryError("CUDA out of memory")
"""


def main(folder: str = "") -> None:
    with running(HOSTS) as fleet, browser() as chromium, tempfile.TemporaryDirectory() as temporary:
        written(fleet, "keeper", "models/base/best.pth", os.urandom(2 << 20))
        durable(fleet, "keeper", "model/models/base/best.pth")
        with (
            _rented(fleet, Path(temporary), "spot-a100", "vast") as first,
            _rented(fleet, Path(temporary), "spot-h100", "runpod") as second,
            _rented(fleet, Path(temporary), "spot-l40s", "runpod") as third,
            chromium.tab(fleet.ask("keeper", "page")["url"]) as tab,
        ):
            _train(first, "llama-8b-sft", -1).heard("step 450")
            first.process.terminate()
            first.wait()
            _train(second, "llama-8b-sft", -1).heard("step 850")
            _train(third, "vit-large-lr3e-4", 450)
            tab.says("#runs", "2 runs in progress")
            third.heard("step 200")
            _shoot(tab, folder, "well", "light")
            tab.says("#runs", "needs attention")
            _shoot(tab, folder, "failed", "light", image="page-light.png")
            _shoot(tab, folder, "failed-dark", "dark", image="page-dark.png")
            for run, image in (("llama-8b-sft", "page-run.png"), ("vit-large-lr3e-4", "")):
                _shoot(tab, folder, run, "light", image, run)


@contextmanager
def _rented(fleet: LocalFleet, folder: Path, node: str, provider: str) -> Iterator[Machine]:
    arguments = ("token", "--guest", "--write", "llama-8b-sft/*", "--write", "vit-*")
    if not (folder / "token").exists():
        made = fleet.until(lambda: fleet.spore("keeper", *arguments, "--uses", "3", check=False).stdout, "a token")
        (folder / "token").write_text(made.strip())
    with Machine(folder / node, {"SPORE_PROVIDER": provider}).join((folder / "token").read_text(), node) as machine:
        machine.outputs = folder / ("other" if node == "spot-l40s" else "outputs")
        yield machine


def _train(machine: Machine, run: str, fails_at: int) -> Machine:
    """Start the trainer as `python train.py`, which is the command line that the page shows."""
    project = machine.disk / "project"
    words = [str(ROOT / "node/cli/demo"), str(machine.outputs), str(fails_at)]
    (project / "train.py").write_text(f"import sys; sys.argv[1:] = {words!r}{TRAINER}")
    machine.env |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    return machine.start(run, ["python", "train.py"], prefix=["env", "-C", str(project)])


def _shoot(tab: Tab, folder: str, name: str, scheme: str, image: str = "", run: str = "") -> None:
    """Photograph the dashboard, or the page of `run`. The manual's image ends after the cluster map."""
    tab.colours(scheme)
    targets = [(Path(folder, f"{name}-{width}.png"), width, "main") for width in (390, 1400) if folder]
    targets += [(IMAGES / image, 1000 if run else 1200, "#fleet")] if image else []
    for target, width, last in targets:
        tab.resize(width, 3000)
        if run:
            tab.press("#runs", run)
            tab.says("#details", "Kept snapshots")
            tab.value("document.activeElement.blur()")
        height = (
            "details.offsetHeight + 32" if run else f"document.querySelector('{last}').getBoundingClientRect().bottom"
        )
        tab.resize(width, round(tab.value(height)) + 12)
        time.sleep(0.3)  # the graphics take a moment to adopt the colour scheme
        target.write_bytes(tab.png())
        if run:
            tab.key("Escape")


if __name__ == "__main__":
    main(*sys.argv[1:])
