"""Takes the dashboard screenshots in docs/images from a real local cluster.

    python -m tests.tools.dashboard_pictures [FOLDER]

With FOLDER, it writes full-page screenshots there instead, 390 and 1,400 pixels wide.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

from node.demo.local_fleet import LocalFleet
from tests.support.agents import durable, running, written
from tests.support.browser import Tab, browser
from tests.support.paths import ROOT

IMAGES = ROOT / "docs" / "images"
HOSTS = {
    "train-1": {"provider": "lambda", "region": "us-east", "role": "training", "bandwidth_limit": "4 MB/s"},
    "train-2": {"provider": "lambda", "region": "us-east", "role": "training"},
    "play-1": {"provider": "vast", "region": "sweden", "ephemeral": True},
    "play-2": {"provider": "vast", "region": "sweden", "ephemeral": True},
    "play-3": {"provider": "runpod", "region": "eu-ro", "ephemeral": True},
    "keeper": {"provider": "hetzner", "region": "fsn1", "role": "storage"},
}
FILES = (
    ("play-1", "training/hex8_2p/batch-0041.npz", 700),
    ("play-2", "training/hex8_2p/batch-0042.npz", 720),
    ("play-3", "training/square8/batch-0007.npz", 410),
    ("train-2", "models/square8/best.pth", 1_900),
    ("train-1", "models/hex8_2p/best.pth", 2_300),
    ("train-1", "checkpoints/hex8_2p/step-4000.pt", 3_100),
)


def main(folder: str = "") -> None:
    with running(HOSTS) as fleet, browser() as chromium:
        for node, path, kib in FILES:
            _saved(fleet, node, path, kib)
        with chromium.tab(fleet.ask("train-1", "page")["url"]) as tab:
            tab.says("#verdict", "Yes, as of")
            tab.says("#verdict", "other machines")
            _shoot(tab, folder, "yes", "light")
            written(fleet, "train-1", "logs/run-7/train.log", os.urandom(48_000))
            written(fleet, "train-1", "checkpoints/hex8_2p/step-5000.pt", os.urandom(60 << 20))
            tab.says("#unprotected", "logs")
            fleet.kill("play-2")
            tab.says("#alarms", "is down")
            _shoot(tab, folder, "no", "dark")
            if folder:
                tab.press("#artifacts", "model/")
                tab.says("#details", "Holders")
                _shoot(tab, folder, "artifact", "light", whole=False)
                tab.key("Escape")
                fleet.kill("train-1")
                tab.says("#stale", "does not answer")
                _shoot(tab, folder, "stale", "light", whole=False)


def _saved(fleet: LocalFleet, node: str, path: str, kib: int) -> None:
    written(fleet, node, path, os.urandom(kib << 10))
    kind = {"training": "npz", "models": "model", "checkpoints": "checkpoint"}[path.partition("/")[0]]
    durable(fleet, "train-1", f"{kind}/{path}")


def _shoot(tab: Tab, folder: str, name: str, scheme: str, whole: bool = True) -> None:
    tab.colours(scheme)
    last = "#ages" if name == "yes" else "#fleet"
    for width in (390, 1400) if folder else (1400,):
        tab.resize(width, 844)
        end = "document.querySelector('%s').getBoundingClientRect().bottom" % ("main" if folder else last)
        tab.resize(width, round(tab.value(end)) + 12 if whole else 844)
        time.sleep(0.3)  # the graphics take a moment to adopt the colour scheme
        target = Path(folder, f"{name}-{width}.png") if folder else IMAGES / f"page-{scheme}.png"
        target.write_bytes(tab.png())


if __name__ == "__main__":
    main(*sys.argv[1:])
