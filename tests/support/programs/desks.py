"""Runs commands on an imitated Mac, and mounts a disk that ignores case."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.paths import ROOT

LOCAL_SSH = """sh -c 'for last; do :; done; eval "$last"' ssh"""  # runs the remote command on this machine


class Mac:
    """A user's home on an imitated Mac. With the options in `ssh`, the remote end is one too."""

    def __init__(self, folder: Path) -> None:
        (folder / "private").mkdir(parents=True)
        self.home = folder / ("long" * 30)  # too long for a socket, and behind a symlink like /tmp and /var
        self.home.symlink_to("private")
        (folder / "sitecustomize.py").symlink_to(Path(__file__).with_name("macos.py"))
        python = folder / "python"
        python.write_text(f'#!/bin/sh\nshift 2\nexec {sys.executable} "$@"\n')  # -I and -S would skip the imitation
        python.chmod(0o755)
        self.ssh = ("--ssh", LOCAL_SSH, "--remote-python", python)
        self._full_syncs = folder / "full-syncs"
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("XDG_", "SPORE_"))}
        self.env |= {"HOME": str(self.home), "TMPDIR": str(self.home), "FULL_SYNCS": str(self._full_syncs)}
        self.env["PYTHONPATH"] = f"{folder}:{ROOT}"

    def spore(self, *words: object, code: int = 0) -> str:
        self._full_syncs.write_text("")
        command = [sys.executable, "-m", "node.cli", "--debug", *map(str, words)]
        done = subprocess.run(
            command, env=self.env, cwd=self.home, capture_output=True, text=True, check=False, timeout=GENEROUS_SECONDS
        )
        assert (done.returncode, "Traceback" in done.stderr) == (code, False), done.stdout + done.stderr
        return done.stdout + done.stderr

    def has_flushed_drive(self) -> bool:
        """Whether the last command has used F_FULLFSYNC."""
        return bool(self._full_syncs.read_text())


@contextmanager
def disk_that_ignores_case(folder: Path):
    """Yield an exFAT volume. Needs root."""
    image, point = folder / "exfat.img", folder / "exfat"
    point.mkdir()
    subprocess.run(["truncate", "-s", "2G", image], check=True)
    subprocess.run(["mkfs.exfat", image], check=True, capture_output=True)
    subprocess.run(["mount", "-t", "exfat-fuse", "-o", "loop", image, point], check=True, capture_output=True)
    try:
        yield point
    finally:
        subprocess.run(["umount", "-l", point], check=True)
