"""Runs git without the user's configuration."""

import os
import subprocess
from pathlib import Path


def git(top: Path, *words: object) -> str:
    command = ["git", "-C", top, "-c", "user.name=a", "-c", "user.email=a@example.com", *words]
    return subprocess.check_output(command, text=True, env={**os.environ, "GIT_CONFIG_GLOBAL": os.devnull})


def check_out(top: Path) -> None:
    (top / "play.py").write_text("print()\n")
    git(top, "init", "-q")
    git(top, "add", "play.py")
    git(top, "commit", "-qm", "Add the player")
