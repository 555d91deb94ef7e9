"""Creates git checkouts for tests."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

IDENTITY = {f"GIT_{who}_{what}": "a@example.com" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")}
REMOTE = '"git.invalid:$PWD/../remote.git"'
SSH = {"GIT_SSH_COMMAND": """sh -c 'eval "git ${1#git-}"'""", "GIT_SSH_VARIANT": "simple"}  # runs the command here


def run_in(folder: Path, script: str) -> str:
    """Run shell commands without the user's git configuration, and return their output."""
    env = {**os.environ, **IDENTITY, **SSH, "GIT_CONFIG_GLOBAL": os.devnull, "GIT_ALLOW_PROTOCOL": "file:ssh"}
    return subprocess.check_output(["sh", "-ec", script], cwd=folder, env=env, text=True)


def commit_player(top: Path) -> None:
    """Make `top` a checkout with one file, no remote and no ignore rules."""
    run_in(top, "git init -q; echo play > play.py; git add play.py; git commit -qm first")


def check_out(top: Path) -> None:
    """Make `top` a clean checkout with two commits, which are pushed to `../remote.git` as if over SSH."""
    script = f"""
        git init -qb main; git init -qb main --bare ../remote.git; git remote add origin {REMOTE}
        mkdir src; echo play > play.py; echo rules > src/rules.py; printf '*.csv\n.spore\n' > .gitignore
        git add .; git commit -qm first; git commit -qm second --allow-empty; git push -qu origin main
    """
    run_in(top, script)
