"""The deploying machine: a checkout of the project, a key, a shell in which an operator types, and no internet.

What the operator would fetch from an index was fetched before the network was left outside.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import time
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

from tests.fleet.hosts import run

PROJECT = Path(__file__).resolve().parents[2]
LOGS = PROJECT / "build" / "fleet"  # what each line said, of the newest run
LINE_SECONDS = 900.0  # a play takes two minutes here; a machine that is shared with much else takes its time
PARTS = (
    *("protocol", "storage", "node", "simulations", "client", "deploy"),
    *("spore_command.py", "pyproject.toml", "requirements-dev.txt", "README.md", "LICENSE", "Makefile"),
)


class LineFailed(AssertionError):
    """What was typed did not end as expected; the message has the end of its output."""


@dataclass(frozen=True, slots=True)
class Said:
    """What a line printed; of a play also how many tasks changed each host."""

    output: str
    changed: dict[str, int]


@dataclass
class Desk:
    """Made once for a run, below the work folder."""

    work: Path
    wheels: Path
    state: list[str] = field(default_factory=list)  # lines that changed the shell: repeated before every later one
    typed: int = 0

    def __post_init__(self) -> None:
        self.checkout.mkdir()
        for part in PARTS:
            if (PROJECT / part).is_dir():
                shutil.copytree(PROJECT / part, self.checkout / part, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                shutil.copy(PROJECT / part, self.checkout)
        for name in ("pyproject.toml", "requirements-dev.txt"):
            os.utime(self.checkout / name, (0, 0))  # so that make finds the virtual environment up to date
        (self.checkout / ".venv").symlink_to(sys.prefix)
        self.key.parent.mkdir(parents=True, mode=0o700)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "fleet-test", "-f", str(self.key))

    @property
    def checkout(self) -> Path:
        return self.work / "spore"

    @property
    def playbooks(self) -> Path:
        return self.checkout / "deploy" / "ansible"

    @property
    def home(self) -> Path:
        return self.work / "home"

    @property
    def key(self) -> Path:
        return self.home / ".ssh" / "fleet"

    @property
    def bundled(self) -> str:
        """The release of the newest bundle."""
        return (self.checkout / "dist/spore-bundle.tar.gz").resolve().name.removeprefix("spore-").split(".tar")[0]

    def use(self, release: str) -> None:
        """Of the bundles that were made, the one that plays install from now on."""
        newest = self.checkout / "dist/spore-bundle.tar.gz"
        newest.unlink()
        newest.symlink_to(f"spore-{release}.tar.gz")

    def other_ansible(self) -> str:
        """The command of an Ansible in an environment of its own: it has all that this one has, but for our project.

        What a `.pth` file adds to the path is not searched for further ones, such as that of an editable install.
        """
        other, packages = self.work / "other", sysconfig.get_path("purelib")
        run(sys.executable, "-m", "venv", "--without-pip", str(other))
        (found,) = other.glob("lib/python3*/site-packages")
        (found / "others.pth").write_text(f"{packages}\n")
        return f"{other}/bin/python -m ansible"

    def type(self, words: str, fails: bool = False) -> Said:
        """Type one line. Raises LineFailed when it does not end as expected."""
        began = time.monotonic()
        known_hosts = f"-o UserKnownHostsFile={self.home}/.ssh/known_hosts"  # ssh asks the user's entry, not HOME
        done = subprocess.run(
            ["bash", "-ec", "\n".join([*self.state, words])],
            cwd=self.checkout,
            env={
                **os.environ,
                "HOME": str(self.home),
                "TZ": "PST8",  # the hosts have UTC
                "PIP_NO_INDEX": "1",
                "PIP_FIND_LINKS": str(self.wheels),
                "ANSIBLE_NOCOLOR": "1",
                "ANSIBLE_SSH_EXTRA_ARGS": known_hosts,
            },
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=LINE_SECONDS,
        )
        print(f"   {time.monotonic() - began:4.0f} s  $ {words}", flush=True)
        self.typed += 1
        LOGS.mkdir(parents=True, exist_ok=True)
        (LOGS / f"{self.typed:02}.log").write_text(f"$ {words}\n{done.stdout}")
        if (done.returncode != 0) != fails:
            raise LineFailed(f"{words}: exit {done.returncode}\n{done.stdout[-8_000:]}")
        if words.startswith(("cd ", ". ")):
            self.state.append(words)
        recap = done.stdout.rpartition("PLAY RECAP")[2]
        changed = {m[1]: int(m[2]) for m in re.finditer(r"^(\S+) +:.*\bchanged=(\d+)", recap, re.MULTILINE)}
        return Said(done.stdout, changed)


def fetch_wheels(folder: Path) -> None:
    """What `make bundle` fetches and builds with, from the index that pip knows."""
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text())
    wanted = [*project["build-system"]["requires"], *project["project"]["dependencies"], "pip"]
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "download", "--quiet"]
    run(*pip, "--only-binary=:all:", "--dest", str(folder), *wanted, seconds=600)
