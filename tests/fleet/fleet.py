"""A fleet under test: its hosts, and the deploying machine from which it is operated."""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from tests.fleet import page
from tests.fleet.desk import Desk, Said
from tests.fleet.hosts import HostFailed, TestHost

WATCHDOG_SECONDS = 20  # as long as a hung agent keeps the test waiting
HOSTS_FILE = "distributed_hosts.yaml"


@dataclass
class Fleet:
    """Made by `__main__` once the hosts are up. `hosts` are those that are in the hosts file, or were."""

    desk: Desk
    hosts: list[TestHost]
    spare: list[TestHost]  # machines that are up, and in no fleet yet

    def __post_init__(self) -> None:
        """Of the hosts file that the page prints, the lines of the hosts there are."""
        names = {host.name for host in self.hosts}
        lines = page.hosts_file().splitlines(keepends=True)
        self.hosts_file = "".join(line for line in lines if not line.startswith("  ") or _named(line) in names)
        settings = self.desk.playbooks / "group_vars" / "all.yml"
        settings.parent.mkdir()
        settings.write_text(f"spore_agent_watchdog_seconds: {WATCHDOG_SECONDS}\n")

    @property
    def hosts_file(self) -> str:
        return (self.desk.playbooks / HOSTS_FILE).read_text()

    @hosts_file.setter
    def hosts_file(self, text: str) -> None:
        (self.desk.playbooks / HOSTS_FILE).write_text(text)

    def take_out(self, name: str) -> None:
        """Of the hosts file, the line of a host."""
        kept = [line for line in self.hosts_file.splitlines(keepends=True) if _named(line) != name]
        self.hosts_file = "".join(kept)
        self.hosts.remove(self.host(name))

    def mark(self, name: str, issuer: bool) -> None:
        """Say in the hosts file whether a host is an issuer."""
        mark, lines = ", issuer: true", self.hosts_file.splitlines(keepends=True)
        (number,) = (index for index, line in enumerate(lines) if _named(line) == name)
        lines[number] = lines[number].replace(mark, "")
        if issuer:
            lines[number] = lines[number].replace(", provider:", f"{mark}, provider:")
        self.hosts_file = "".join(lines)

    def issuers(self) -> set[str]:
        """Who has the authority's key."""
        return {host.name for host in self.hosts if (host.root / "var/lib/spore/identity/ca.key").exists()}

    def add(self, name: str, entry: str) -> None:
        """A line for a spare machine."""
        self.hosts_file += f"  {name}: {entry}\n"
        host = next(host for host in self.spare if host.name == name)
        self.spare.remove(host)
        self.hosts.append(host)

    def host(self, name: str) -> TestHost:
        return next(host for host in [*self.hosts, *self.spare] if host.name == name)

    # --- what is typed ---

    def follow(self, heading: str, without: str = "") -> Iterator[tuple[str, Said]]:
        """Type what a section of docs/operations.md prints, line by line; each with what it said. Lines that hold
        `without` are left out.

        What a line on a host exports holds for those after it; TOKEN is the token that was printed before.
        """
        exported, token = "", ""
        for line in page.sections()[heading]:
            if without and without in line.words:
                continue
            words = re.sub(r"\bTOKEN\b", token, line.words)
            if not line.host:
                yield words, self.desk.type(words)
                continue
            print(f"          {line.host}# {line.words}", flush=True)
            said = self.on(line.host, f"{exported}{words}")
            exported += f"{words}\n" if words.startswith("export ") else ""
            token = said.strip() if words == "spore token" else token
            yield words, Said(said, {})

    def play(self, words: str, fails: bool = False) -> Said:
        return self.desk.type(f"ansible-playbook -i {HOSTS_FILE} {words}", fails)

    def on(self, name: str, command: str, seconds: float = 120.0) -> str:
        return self.host(name).ssh(self.desk.key, command, seconds)

    # --- what is seen ---

    def release(self, name: str) -> str:
        """Which release the agent of a host says it is."""
        return str(self.status(name)["release"])

    def status(self, name: str) -> dict[str, Any]:
        answer: dict[str, Any] = yaml.safe_load(self.on(name, "spore status --json"))
        return answer

    def whole(self, name: str) -> bool:
        """Whether an agent sees everybody who is in the hosts file, and nobody else."""
        return bool(self.status(name)["members"] == {"alive": len(self.hosts), "suspect": 0, "down": 0})

    def files(self, name: str) -> Path:
        """The folder of users' files of a host, seen from outside."""
        return self.host(name).root / "var/lib/spore/files"

    def until(self, what: str, condition: Callable[[], object], seconds: float = 120.0) -> None:
        """Look twice a second until it is so. Raises AssertionError that says what never was."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                if condition():
                    return
            except HostFailed as error:
                what = f"{what} ({error})" if len(what) < 200 else what
            if time.monotonic() > deadline:
                raise AssertionError(f"not within {seconds:.0f} s: {what}")
            time.sleep(0.5)

    def journals(self) -> str:
        """The end of what each agent's log says: printed when a step fails, before everything goes away."""
        told = []
        for host in self.hosts:
            command = (
                "journalctl --no-pager -n 25 -u spore.service" if host.systemd else "tail -n 25 /var/lib/spore/spot.log"
            )
            try:
                told.append(f"--- {host.name}\n{self.on(host.name, command)}")
            except (HostFailed, subprocess.TimeoutExpired) as error:
                told.append(f"--- {host.name}: {error}")
        return "\n".join(told)


def _named(line: str) -> str:
    """The host of a line of the hosts file."""
    found = re.match(r"  ([a-z]+):", line)
    return found[1] if found else ""
