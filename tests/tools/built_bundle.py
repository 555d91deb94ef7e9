"""Builds the standalone bundle of this checkout in build/standalone/, unless it is there already."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT
from tests.tools.progress import digests_of_checkout, hash_of_code

BUILDS = ROOT / "build/standalone"


def built_bundle() -> Path:
    """Return the archive's path. Several processes may call this at once."""
    shipped = {name: digest for name, digest in digests_of_checkout(ROOT).items() if not name.startswith("tests/")}
    folder = BUILDS / hash_of_code(shipped)
    BUILDS.parent.mkdir(exist_ok=True)
    with BUILDS.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not any(folder.glob("*.tar.gz")):
            shutil.rmtree(BUILDS, ignore_errors=True)
            command = [sys.executable, "deploy/standalone.py", "--machine", os.uname().machine, "--out", folder]
            pinned = os.environ | {"PIP_CONSTRAINT": "requirements-dev.txt"}
            subprocess.run(command, cwd=ROOT, env=pinned, check=True)
        return next(folder.glob("*.tar.gz"))


if __name__ == "__main__":
    built_bundle()
