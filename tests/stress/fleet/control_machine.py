"""The Ansible control machine: a checkout of the project, an SSH key and an operator's shell, without internet.

The bundle is built before the sandbox is entered, because that needs conda-forge.
"""

import os
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass, field
from importlib.metadata import distribution
from pathlib import Path

from tests.stress.fleet.hosts import run
from tests.support.clusters.released import checked_out

PROJECT = Path(__file__).resolve().parents[3]
LOGS = PROJECT / "build" / "fleet"  # the output of each command in the latest run of each form
COMMAND_TIMEOUT_SECONDS = 900.0  # a play takes about two minutes, but much longer on a loaded machine


class CommandFailedError(AssertionError):
    """A command succeeded or failed unexpectedly. The message contains the end of its output."""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """A command's output and, for a playbook, the number of changed tasks per host."""

    output: str
    changed: dict[str, int]

    @property
    def absent(self) -> set[str]:
        """The hosts that a playbook lists as absent."""
        listed = re.search(r"catches\s+them\s+up:\s+((?:\w+,\s+)*\w+)", self.output)
        return set(re.findall(r"\w+", listed[1])) if listed else set()


@dataclass
class ControlMachine:
    """The control machine, created once per run in the work directory."""

    work: Path
    released: Path  # a checkout of the last release with its bundle, if the form needs one
    bundle: Path
    logs: Path
    state: list[str] = field(default_factory=list)  # `cd` and `.` commands, replayed before every later command
    typed: int = 0

    def __post_init__(self) -> None:
        shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True)
        listed = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", ":!tests", cwd=PROJECT)
        for name in listed.split("\0")[:-1]:
            if (PROJECT / name).exists():
                (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(PROJECT / name, self.checkout / name, follow_symlinks=False)
        (self.checkout / "dist").mkdir()
        shutil.copy(self.bundle, self.checkout / "dist")
        (self.checkout / "dist/spore-bundle.tar.gz").symlink_to(self.bundle.name)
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
        name = (self.checkout / "dist/spore-bundle.tar.gz").resolve().name
        return name.removeprefix("spore-").removesuffix(".tar.gz").partition("-linux-")[0]

    def use(self, release: str) -> None:
        """Select which of the built bundles the playbooks install."""
        newest = self.checkout / "dist/spore-bundle.tar.gz"
        newest.unlink()
        (bundle,) = newest.parent.glob(f"spore-{release}*.tar.gz")
        newest.symlink_to(bundle.name)

    def build_edited(self, build: str, module: str, old: str, new: str) -> None:
        """Select another release: the first bundle with one edit. `make bundle` cannot run without conda-forge."""
        release = f"{self.bundled.partition('-')[0]}-{build}"
        tree = self.work / release
        tree.mkdir()
        run("tar", "--extract", "--file", str(self.bundle), cwd=tree)
        (path,) = tree.glob(f"lib/python3*/site-packages/{module}")
        text = path.read_text()
        assert old in text, f"{module} has no {old!r}"
        path.write_text(text.replace(old, new, 1))
        shutil.rmtree(path.with_name("__pycache__"))  # Python does not compare these caches with their source
        others = [each.name for each in tree.iterdir() if each.name != "release"]
        (tree / "release").write_text(release)
        archive = self.checkout / f"dist/spore-{release}.tar.gz"
        run("tar", "--create", "--gzip", "--file", str(archive), "release", *others, cwd=tree, seconds=600)
        shutil.rmtree(tree)
        self.use(release)

    def other_ansible(self) -> str:
        """Return the command for an Ansible in a separate environment that has every package except this project.

        Python does not process `.pth` files in a directory that a `.pth` file added, so the editable install stays
        hidden.
        """
        other, packages = self.work / "other", distribution("ansible-core").locate_file("")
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
                "ANSIBLE_NOCOLOR": "1",
                "ANSIBLE_SSH_EXTRA_ARGS": known_hosts,
            },
            check=False,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
        )
        print(f"   {time.monotonic() - began:4.0f} s  $ {words}", flush=True)
        self.typed += 1
        (self.logs / f"{self.typed:02}.log").write_text(f"$ {words}\n{done.stdout}")
        if (done.returncode != 0) != fails:
            raise CommandFailedError(f"{words}: exit {done.returncode}\n{done.stdout[-8_000:]}")
        if words.startswith(("cd ", ". ")):
            self.state.append(words)
        recap = done.stdout.rpartition("PLAY RECAP")[2]
        changed = {m[1]: int(m[2]) for m in re.finditer(r"^(\S+) +:.*\bchanged=(\d+)", recap, re.MULTILINE)}
        return CommandResult(done.stdout, changed)


def build_released(folder: Path) -> None:
    """Extract the last release into a directory, and build its bundle there as its `make bundle` does."""
    checked_out(folder)
    run(sys.executable, "deploy/standalone.py", "--out", "dist", "--link", cwd=folder, seconds=COMMAND_TIMEOUT_SECONDS)
