"""Creates git checkouts for tests."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

IDENTITY = {f"GIT_{who}_{what}": "a@example.com" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")}


def run_in(folder: Path, script: str) -> None:
    """Run shell commands without the user's git configuration."""
    env = {**os.environ, **IDENTITY, "GIT_CONFIG_GLOBAL": os.devnull, "GIT_ALLOW_PROTOCOL": "file"}
    subprocess.run(["sh", "-ec", script], cwd=folder, env=env, check=True)


def check_out(top: Path) -> None:
    """Make `top` a clean checkout with two commits, which are pushed to `../remote.git`."""
    script = """
        git init -qb main; git init -qb main --bare ../remote.git; git remote add origin "$PWD/../remote.git"
        mkdir src; echo play > play.py; echo rules > src/rules.py; printf '*.csv\n.spore\n' > .gitignore
        git add .; git commit -qm first; git commit -qm second --allow-empty; git push -qu origin main
    """
    run_in(top, script)
