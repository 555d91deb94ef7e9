"""Builds the bundle of this checkout in build/standalone/, unless it is there already."""

import fcntl
import os
import shutil
import subprocess
import sys
from hashlib import blake2b
from pathlib import Path

from tests.support.paths import ROOT

BUILDS = ROOT / "build/standalone"


def hash_of_shipped_files() -> str:
    """Hash the checkout without its tests and pages, including changes and files that are not committed."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", ":!tests", ":!docs", ":!*.md"]
    digest = blake2b(digest_size=8)
    for name in sorted(subprocess.check_output(listing, cwd=ROOT, text=True).split("\0")):
        if (ROOT / name).is_file():
            digest.update(name.encode())
            digest.update(blake2b((ROOT / name).read_bytes()).digest())
    return digest.hexdigest()


def built_bundle() -> Path:
    """Return the archive's path. Several processes may call this at once."""
    folder = BUILDS / hash_of_shipped_files()
    BUILDS.parent.mkdir(exist_ok=True)
    with BUILDS.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not any(folder.glob("*.tar.gz")):
            shutil.rmtree(BUILDS, ignore_errors=True)
            command = [sys.executable, "deploy/standalone.py", "--machine", os.uname().machine, "--out", folder]
            subprocess.run(command, cwd=ROOT, check=True)
        return next(folder.glob("*.tar.gz"))


if __name__ == "__main__":
    built_bundle()
