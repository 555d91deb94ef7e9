"""The Ansible control machine: a checkout of the project, an SSH key and an operator's shell, without internet.

The wheels that the operator would download are fetched before the sandbox is entered.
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
LOGS = PROJECT / "build" / "fleet"  # the output of each command in the latest run
COMMAND_TIMEOUT_SECONDS = 900.0  # a play takes about two minutes, but much longer on a loaded machine
PARTS = (
    *("protocol", "storage", "node", "simulations", "client", "deploy"),
    *("spore_command.py", "pyproject.toml", "requirements-dev.txt", "README.md", "LICENSE", "Makefile"),
)


class CommandFailedError(AssertionError):
    """A command succeeded or failed unexpectedly. The message contains the end of its output."""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """A command's output and, for a playbook, the number of changed tasks per host."""

    output: str
    changed: dict[str, int]


@dataclass
class ControlMachine:
    """The control machine, created once per run in the work directory."""

    work: Path
    wheels: Path
    state: list[str] = field(default_factory=list)  # `cd` and `.` commands, replayed before every later command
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
        """The release name of the newest bundle."""
        return (self.checkout / "dist/spore-bundle.tar.gz").resolve().name.removeprefix("spore-").split(".tar")[0]

    def use(self, release: str) -> None:
        """Select which of the built bundles the playbooks install."""
        newest = self.checkout / "dist/spore-bundle.tar.gz"
        newest.unlink()
        newest.symlink_to(f"spore-{release}.tar.gz")

    def other_ansible(self) -> str:
        """Return the command for an Ansible in a separate environment that has every package except this project.

        Python does not process `.pth` files in a directory that a `.pth` file added, so the editable install stays
        hidden.
        """
        other, packages = self.work / "other", sysconfig.get_path("purelib")
        run(sys.executable, "-m", "venv", "--without-pip", str(other))
        (found,) = other.glob("lib/python3*/site-packages")
        (found / "others.pth").write_text(f"{packages}\n")
        return f"{other}/bin/python -m ansible"

    def shell(self, words: str, fails: bool = False) -> CommandResult:
        """Run one shell command. Raises `CommandFailedError` unless it fails exactly when `fails` is set."""
        began = time.monotonic()
        known_hosts = f"-o UserKnownHostsFile={self.home}/.ssh/known_hosts"  # ssh reads passwd, not HOME
        done = subprocess.run(
            ["bash", "-ec", "\n".join([*self.state, words])],
            cwd=self.checkout,
            env={
                **os.environ,
                "HOME": str(self.home),
                "TZ": "PST8",  # the hosts use UTC
                "PIP_NO_INDEX": "1",
                "PIP_FIND_LINKS": str(self.wheels),
                "ANSIBLE_NOCOLOR": "1",
                "ANSIBLE_SSH_EXTRA_ARGS": known_hosts,
            },
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
        )
        print(f"   {time.monotonic() - began:4.0f} s  $ {words}", flush=True)
        self.typed += 1
        LOGS.mkdir(parents=True, exist_ok=True)
        (LOGS / f"{self.typed:02}.log").write_text(f"$ {words}\n{done.stdout}")
        if (done.returncode != 0) != fails:
            raise CommandFailedError(f"{words}: exit {done.returncode}\n{done.stdout[-8_000:]}")
        if words.startswith(("cd ", ". ")):
            self.state.append(words)
        recap = done.stdout.rpartition("PLAY RECAP")[2]
        changed = {m[1]: int(m[2]) for m in re.finditer(r"^(\S+) +:.*\bchanged=(\d+)", recap, re.MULTILINE)}
        return CommandResult(done.stdout, changed)


def fetch_wheels(folder: Path) -> None:
    """Download the wheels that `make bundle` needs from pip's configured index."""
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text())
    wanted = [*project["build-system"]["requires"], *project["project"]["dependencies"], "pip"]
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "download", "--quiet"]
    run(*pip, "--only-binary=:all:", "--dest", str(folder), *wanted, seconds=600)
