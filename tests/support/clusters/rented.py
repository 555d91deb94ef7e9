"""Rented machines for tests of `spore run`: each joins with a token, runs a command, and is destroyed with its disk."""

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from node.base.ipc.client import Client
from node.base.ipc.errors import NoAgentError
from node.cli.demo.local_fleet import FOREIGN, LocalFleet, free_ports, pause_after_poll
from node.saves.private_directory import private_directory
from tests.support.paths import ROOT

SPORE = [sys.executable, "-m", "node.cli"]
TRAINER_PYTHON = Path(sys.prefix, "trainers/bin/python")
SCRIPTS = ROOT / "tests/trainers/unmodified"
KEEPERS = {"keeper-1": {"provider": "one"}, "keeper-2": {"provider": "two"}}
SECONDS_MAX = 300.0  # the first import of torch compiles it


def token_of(fleet: LocalFleet) -> str:
    issuer = next(iter(fleet.nodes))
    return str(fleet.ask(issuer, "token", ttl_seconds=86_400, uses=10_000, ephemeral=True)["token"])


class Machine:
    """A machine whose whole disk is the directory `disk`. Use it in a `with` block, which destroys it."""

    def __init__(self, disk: Path, env: Mapping[str, str] | None = None) -> None:
        self.disk, self.data, self.outputs = disk, disk / "spore", disk / "project/outputs"
        self.outputs.parent.mkdir(parents=True)
        listen, closed = free_ports(2)
        self.env = {key: value for key, value in os.environ.items() if not key.startswith(FOREIGN)} | {
            "SPORE_DIR": str(self.data),
            "SPORE_LISTEN": f"127.0.0.1:{listen}",
            "SPORE_METADATA_URL": f"http://127.0.0.1:{closed}",
            "SPORE_NOTICE_FILE": str(disk / "notice"),
            "SPORE_REQUIRE_MOUNT": "0",  # most tests' volumes are directories on the same disk
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            **(env or {}),
        }
        self.cwd = ROOT
        self.to: tuple[str, ...] = ()  # the option `--to` of each run
        self.process: subprocess.Popen[bytes]
        self._started: list[subprocess.Popen[bytes]] = []
        self._log = disk / "run.log"

    def __enter__(self) -> Machine:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        if failure:
            for log in (self._log, *self.disk.glob("**/agent.log")):
                with suppress(OSError):
                    print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-30:], sep="\n")
        self.destroy()

    def join(self, token: str, node: str) -> Machine:
        """Join and start the agent beforehand. `spore run` would do both, but a forked agent starts much faster."""
        assert self._spawn([*SPORE, "join", token, "--node", node], self._log).wait(SECONDS_MAX) == 0, self.said()
        return self.start_agent()

    def start_agent(self, program: Sequence[str] = SPORE) -> Machine:
        self.agent = self._spawn([*program, "agent"], self.data / "agent.log")
        self.until(self._accepts_connections, "the agent listens")
        return self

    def _accepts_connections(self) -> bool:
        """The socket's file proves nothing: it appears before the agent listens, and outlasts a killed agent."""
        assert self.agent.poll() is None, "the agent has exited"
        with suppress(NoAgentError), Client(self.data):
            return True
        return False

    def script(self, path: str) -> list[str]:
        """Return the command for a script that needs only the standard library."""
        return [sys.executable, "-S", path]

    def start(self, name: str, command: Sequence[object], *options: object, prefix: Sequence[str] = ()) -> Machine:
        """Start `spore run` with an empty log."""
        self._log.write_text("")
        words = ["run", "--name", name, "--dir", self.outputs, *self.to, *options, "--", *command]
        self.process = self._spawn([*prefix, *SPORE, *map(str, words)], self._log)
        return self

    def train(self, name: str, script: Path, steps: int, pause: float) -> Machine:
        """Start a script like those in SCRIPTS. The numbers are variables: a changed command line is a regression."""
        self.env |= {"STEPS": str(steps), "PAUSE": str(pause)}
        return self.start(name, ["sh", "-c", 'exec "$@" $STEPS $PAUSE', "sh", TRAINER_PYTHON, script, self.outputs])

    def run(self, name: str, command: Sequence[object], *options: object) -> int:
        return self.start(name, command, *options).wait()

    def spore(self, *words: object) -> int:
        """Run another command on this machine. Its output is appended to that of the last run."""
        return self._spawn([*SPORE, *map(str, words)], self._log).wait(SECONDS_MAX)

    def wait(self) -> int:
        return self.process.wait(SECONDS_MAX)

    def _spawn(self, command: Sequence[str], log: Path) -> subprocess.Popen[bytes]:
        with log.open("ab") as out:
            options = {"env": self.env, "cwd": self.cwd, "start_new_session": True}
            self._started.append(LocalFleet.popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, **options))
        return self._started[-1]

    def node_of(self, run: str) -> Path:
        """Return the data directory of the agent that stores a run."""
        return next(self.data.glob(f"runs/{run}-*")) if self.to else self.data

    def set_aside(self, pattern: str) -> list[Path]:
        """Return the matching paths that have been set aside from the run's directory."""
        places = {private_directory(self.outputs, data) for data in (self.data, *self.data.glob("runs/*"))}
        return [path for place in places for path in place.glob(f"*/{pattern}")]

    def said(self) -> str:
        return self._log.read_text(errors="replace")

    def heard(self, pattern: str) -> re.Match[str]:
        """Wait until the output of `spore run` or its command matches a pattern."""

        def found() -> re.Match[str] | None:
            running, match = self.process.poll() is None, re.search(pattern, self.said())
            assert match or running, f"it exited with {self.process.returncode} before {pattern!r}:\n{self.said()}"
            return match

        return self.until(found, f"it prints {pattern!r}")

    @staticmethod
    def until(condition: Callable[[], Any], what: str) -> Any:
        deadline = time.monotonic() + SECONDS_MAX
        while True:
            began = time.monotonic()
            if value := condition():
                return value
            assert time.monotonic() < deadline, f"timed out until {what}"
            pause_after_poll(began)

    def give_notice(self, seconds: float) -> None:
        (self.disk / "notice.tmp").write_text(f"{seconds}\n")
        (self.disk / "notice.tmp").rename(self.disk / "notice")

    def freeze(self) -> list[psutil.Process]:
        """Suspend all processes of this machine, and return them."""
        processes = []
        for pid in [*(each.pid for each in self._started if each.poll() is None), *self._own_agents()]:
            with suppress(psutil.NoSuchProcess):
                processes += [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
        return processes

    def kill(self) -> None:
        """Freeze and then kill all processes of this machine, so that none reacts to another's death."""
        for process in self.freeze():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        for each in self._started:
            each.wait(SECONDS_MAX)

    def destroy(self) -> None:
        self.kill()
        while self.disk.exists():
            shutil.rmtree(self.disk, ignore_errors=True)

    def _own_agents(self) -> list[int]:
        """Return the agents that `spore run` started on this disk. A pid from another PID namespace does not match."""
        found = []
        for file in self.data.glob("**/agent.pid"):
            with suppress(psutil.Error, ValueError):
                if str(file.parent) in psutil.Process(pid := int(file.read_text())).cmdline():
                    found.append(pid)
        return found
