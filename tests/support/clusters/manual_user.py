"""A user with one home and rented machines, who types the manual's commands into real shells."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from node.base.ipc.client import Client
from node.cli.demo.local_fleet import free_ports
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.moved_clock import MovedClock
from tests.support.paths import ROOT
from tests.support.servers.webhooks import Webhook

POLL_SECONDS = 0.1
COMPLAINT = re.compile(
    r"(?<!\b0 )(warning|problem)|\berror|traceback|cannot|refused|unsafe|not (all is well|safe|durable)|set aside"
    r"|(?<!nothing is )at risk(?! +0 artifacts)| 0%",
    re.IGNORECASE,
)
# Where systemd runs, `doctor` rightly gives this warning, because the test must not install a unit.
NO_UNIT = re.compile(
    r"^warning +agent +the agent does not start after a reboot$|(?<=0 problems), 1 warning$", re.MULTILINE
)
INSTALL_LINE = re.compile(r"^env SPORE_TOKEN=.*", re.MULTILINE)  # a script, which contains its own error messages


def until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + GENEROUS_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(POLL_SECONDS)


@dataclass(frozen=True)
class Command:
    process: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text()

    def finish(self, exit_code: int = 0) -> str:
        """Wait for the command, and return its output. A command that succeeds must not complain."""
        assert self.process.wait(GENEROUS_SECONDS) == exit_code, self.output()
        messages = INSTALL_LINE.sub("", NO_UNIT.sub("", self.output()))
        assert exit_code or not COMPLAINT.search(messages), self.output()
        return self.output()


class Machine:
    """A home directory, and the processes that were started with it."""

    def __init__(self, user: User, name: str) -> None:
        self.user = user
        self.name = name
        self.disk = user.directory / name
        self.project = self.disk / "project"
        self.project.mkdir(parents=True)
        self.cwd = self.project
        self.port, closed_port = free_ports(2)
        self.env = user.clock.env | {
            "HOME": str(self.disk),
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
            "PYTHONPATH": str(ROOT),
            "COLUMNS": "120",
            "SPORE_NODE": name,
            "SPORE_LISTEN": f"127.0.0.1:{self.port}",
            "SPORE_METADATA_URL": f"http://127.0.0.1:{closed_port}",
        }

    def start(self, text: str, **env: str) -> Command:
        """Start a command line, in which LINE stands for the user's newest invitation."""
        log = self.user.directory / f"{len(self.user.history)}.out"
        with log.open("w") as output:
            process = subprocess.Popen(
                ["sh", "-c", text.replace("LINE", self.user.line)],
                cwd=self.cwd,
                env=self.env | env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        command = Command(process, log)
        self.user.history.append((f"{time.strftime('%X')} day {self.user.day} {self.name}$", text, command))
        return command

    def type(self, text: str, exit_code: int = 0) -> str:
        return self.start(text).finish(exit_code)

    def ask(self, text: str) -> Any:
        """Return the JSON of a command, whether or not all is well."""
        command = self.start(f"{text} --json")
        assert command.process.wait(GENEROUS_SECONDS) == 0, command.output()
        return json.loads(command.output())

    def power_off(self) -> None:
        """Freeze and then kill this machine's processes, so that none of them notices the end of another."""
        ours = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get("HOME") == str(self.disk):
                    process.suspend()
                    ours.append(process)
        for process in ours:
            with suppress(psutil.Error):
                process.kill()
        until(lambda: not any(map(_is_running, ours)), f"{self.name} is off")

    def wake(self) -> None:
        """Make the agent notice a jump of the clock, which ends no sleep by itself."""
        with Client(self.disk / ".spore", GENEROUS_SECONDS) as client:
            client.ask("status")

    def is_healthy(self) -> bool:
        doctor = self.start("spore doctor")
        return doctor.process.wait(GENEROUS_SECONDS) == 0 and not COMPLAINT.search(doctor.output())

    def destroy(self) -> None:
        self.power_off()
        shutil.rmtree(self.disk)


def _is_running(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    except psutil.Error:
        return False


class User:
    def __init__(self, directory: Path, webhook: Webhook) -> None:
        self.directory = directory
        self.webhook = webhook
        self.clock = MovedClock(directory)
        self.day = 0
        self.line = ""
        self.history: list[tuple[str, str, Command]] = []  # the prompt, the text and the process
        self._due: Counter[tuple[str, str, str]] = Counter()
        self.home = Machine(self, "home")
        self.home.cwd = self.home.disk
        self._machines = [self.home]

    def rent(self, name: str) -> Machine:
        self._machines.append(Machine(self, name))
        return self._machines[-1]

    def skip_to(self, day: int, *running: Machine) -> None:
        """Let days pass. The jump times out all sessions, so wait until the running guests have connected again."""
        self.clock.advance((day - self.day) * 86_400)
        self.day = day
        self.home.wake()
        for guest in running:
            guest.wake()
            until(guest.is_healthy, f"{guest.name} has connected again")

    def expect_alert(self, event: str, subject: str, status: str = "firing") -> None:
        self._due[event, subject, status] += 1

    def has_due_alerts(self) -> bool:
        """Whether all expected alerts have arrived. Any other alert, or a duplicate, fails the test."""
        received = Counter((each["event"], each["subject"], each["status"]) for each in list(self.webhook.received))
        assert not received - self._due
        return received == self._due

    def close(self) -> None:
        """End all processes, and print the month for the report of a failure."""
        for machine in self._machines:
            machine.power_off()
        for prompt, text, command in self.history:
            command.process.wait()
            print(prompt, text, f"\n{command.output()}")
        for alert in self.webhook.received:
            print(alert["status"], alert["event"], alert["message"])
        for log in self.directory.glob("*/.spore/agent.log"):
            problems = [line for line in log.read_text().splitlines() if " INFO " not in line]
            print(f"--- {log}", *problems, sep="\n")
