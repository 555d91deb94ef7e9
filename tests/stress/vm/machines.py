"""Rented machines inside the virtual machine. Each has a cgroup, a home directory and an NFS mount at /volume."""

import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

WAIT_SECONDS = 300  # longer than spore waits for a flush
USER = 1000
# Linux has a separate client for each version, so successive machines share neither caches nor delegations.
MOUNTS = itertools.cycle([("4.2", "/"), ("3,nolock,mountproto=tcp", "/export"), ("4.1", "/")])
ENTER = f"""set -e
echo $$ >/cgroup/$0/cgroup.procs
mount --bind /cgroup/$0 /sys/fs/cgroup
mount --bind /mounts/$0 /volume
exec /bin/setpriv --reuid {USER} --regid {USER} --clear-groups spore "$@"
"""
NO_METADATA = {"AWS_EC2_METADATA_DISABLED": "true", "NO_GCE_CHECK": "true", "SPORE_METADATA_URL": "http://127.0.0.1:1"}


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.2)


def destroy(cgroup: Path) -> None:
    """Kill all processes at once, so that none observes the death of another."""
    (cgroup / "cgroup.freeze").write_text("1")
    while pids := (cgroup / "cgroup.procs").read_text().split():
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        time.sleep(0.2)


class Machine:
    def __init__(self, name: str, token: str = "", memory: str = "max") -> None:
        self.name = name
        self.home = Path("/disk", name)
        self.home.mkdir()
        os.chown(self.home, USER, USER)
        self.environment = {**os.environ, **NO_METADATA, "HOME": str(self.home), "SPORE_TOKEN": token}
        self.cgroup = Path("/cgroup", name)
        self.cgroup.mkdir()
        (self.cgroup / "memory.max").write_text(memory)
        version, export = next(MOUNTS)
        os.makedirs(f"/mounts/{name}")
        options = f"vers={version},hard,nosharecache,addr=127.0.0.1"
        subprocess.run(["mount", "-t", "nfs", "-o", options, f"127.0.0.1:{export}", f"/mounts/{name}"], check=True)
        print(f"{name} mounts NFS with {options}")

    def spore(self, *arguments: str) -> str:
        return Command(self, *arguments).ends(0)

    def train(self, folder: str, *options: str, mib: int = 2) -> "Command":
        """Start the trainer below a launcher that hides its exit status, as `accelerate launch` does."""
        launcher = f"{sys.executable} /tests/stress/vm/trainer.py {folder} {mib} || exit 1"
        return Command(self, "run", "--name", "run7", "--dir", folder, *options, "--", "sh", "-c", launcher)

    def counter(self, file: str, name: str) -> int:
        words = (self.cgroup / file).read_text().split()
        return int(words[words.index(name) + 1])

    def destroy(self) -> None:
        destroy(self.cgroup)


class Command:
    """A running `spore` command. A thread prints and records its output."""

    def __init__(self, machine: Machine, *arguments: str) -> None:
        print(f"{time.monotonic():6.1f} {machine.name}$ spore {' '.join(arguments)[:100]}")
        self.output = ""
        self.process = subprocess.Popen(
            ["unshare", "-m", "sh", "-c", ENTER, machine.name, *arguments],
            cwd=machine.home,
            env=machine.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._reader = threading.Thread(target=self._read, args=(machine.name,), daemon=True)
        self._reader.start()

    def _read(self, name: str) -> None:
        for line in self.process.stdout or ():
            print(f"{time.monotonic():6.1f} {name}: {line}", end="")
            self.output += line

    def send(self, action: str) -> None:
        print(action, file=self.process.stdin, flush=True)

    def prints(self, words: str) -> None:
        until(lambda: words in self.output or not self._reader.is_alive())
        assert words in self.output

    def loads(self, step: int) -> None:
        self.prints("trainer: loaded")
        assert f"trainer: loaded {step}\n" in self.output

    def saves(self, step: int) -> None:
        self.send("save")
        self.prints(f"trainer: saved {step}\n")

    def ends(self, code: int) -> str:
        assert self.process.wait(WAIT_SECONDS) == code, f"exit code {self.process.returncode}"
        self._reader.join(1)
        return self.output
