"""Takes the dashboard screenshots in docs/images from a real local cluster with two runs, and one with players.

    python -m tests.tools.dashboard_pictures [FOLDER]

With FOLDER, it also writes full-page screenshots there, 390 and 1,280 pixels wide.
"""

import os
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet, Node
from tests.support.clusters.agents import durable, holds, running, written
from tests.support.clusters.rented import Machine
from tests.support.paths import ROOT
from tests.support.programs.browser import Tab, browser

IMAGES = ROOT / "docs" / "images"
HOSTS = {
    "keeper": {"provider": "hetzner", "region": "fsn1", "role": "storage"},
    "office": {"provider": "on-prem", "region": "berlin", "role": "storage"},
}
PLAYER_HOSTS = {
    "trainer-1": {"provider": "lambda", "role": "training"},
    "trainer-2": {"provider": "nebius", "role": "training"},
    "player-1": {"provider": "hetzner", "role": "selfplay"},
    "player-2": {"provider": "hetzner", "role": "selfplay"},
    "player-3": {"provider": "hetzner", "role": "selfplay", "max_bytes": "3 MB"},
}
KINDS = {
    "game": {"paths": ["games/*"], "namespace": "node", "roles": ["training"]},
    "model": {"paths": ["models/*"], "strategy": "broadcast"},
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
    with tempfile.TemporaryDirectory() as home:  # or the agents would report this machine's other data directories
        _players(folder, {"HOME": home})
        _runs(folder, {"HOME": home})


def _players(folder: str, env: dict[str, str]) -> None:
    """Photograph five players. One has no room for the second model, and a guest exceeds its quota."""
    with running(PLAYER_HOSTS, {"kinds": KINDS}, env=env) as fleet, browser() as chromium:
        for guest, quota in (("vast-4090", "1GB"), ("runpod-a40", "1MB")):
            token = fleet.spore("trainer-1", "token", "--guest", "--role", "selfplay", "--quota", quota).stdout.strip()
            node = fleet.nodes[guest] = Node(guest, fleet.folder / guest, 0)
            fleet.spore(guest, "join", token, "--node", guest, "--root", str(node.root))
            fleet.start(guest)
        players = [name for name in fleet.nodes if not name.startswith("trainer")]
        written(fleet, "trainer-1", "models/best.pth", os.urandom(1 << 20))
        holds(fleet, "player-3", "models/best.pth", (fleet.nodes["trainer-1"].root / "models/best.pth").read_bytes())
        written(fleet, "trainer-1", "models/best.pth", os.urandom(5 << 20))
        written(fleet, "runpod-a40", "games/batch-7.sgf", os.urandom(2 << 20))
        with chromium.tab(fleet.ask("trainer-1", "page")["url"]) as tab:
            for number in range(150):
                for player in random.sample(players, 3):
                    written(fleet, player, f"games/{number}.sgf", os.urandom(2_000))
                time.sleep(1)
                if "2 of 5 players" in tab.text("#players"):
                    break
            tab.says("#players", "2 of 5 players")
            _shoot(tab, folder, "players", "light", "page-players.png", last="#players")


def _runs(folder: str, env: dict[str, str]) -> None:
    with running(HOSTS, env=env) as fleet, browser() as chromium, tempfile.TemporaryDirectory() as temporary:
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


def _shoot(tab: Tab, folder: str, name: str, scheme: str, image: str = "", run: str = "", last: str = "#fleet") -> None:
    """Photograph the dashboard, or the page of `run`. The manual's image ends after the card `last`."""
    tab.colours(scheme)
    targets = [(Path(folder, f"{name}-{width}.png"), width, "main") for width in (390, 1280) if folder]
    targets += [(IMAGES / image, 1000 if run else 1200, last)] if image else []
    for target, width, card in targets:
        tab.resize(width, 3000)
        if run:
            tab.press("#runs", run)
            tab.says("#details", "Kept snapshots")
            tab.value("document.activeElement.blur()")
        height = (
            "details.offsetHeight + 32" if run else f"document.querySelector('{card}').getBoundingClientRect().bottom"
        )
        tab.resize(width, round(tab.value(height)) + 12)
        time.sleep(0.3)  # the graphics take a moment to adopt the colour scheme
        target.write_bytes(tab.png())
        if run:
            tab.key("Escape")


if __name__ == "__main__":
    main(*sys.argv[1:])
