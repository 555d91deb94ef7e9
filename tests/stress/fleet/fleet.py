"""The cluster under test: its hosts and the control machine."""

import re
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from tests.stress.fleet import page
from tests.stress.fleet.control_machine import CommandResult, ControlMachine
from tests.stress.fleet.hosts import LOGIN, METADATA_URL, HostFailedError, TestHost
from tests.stress.fleet.loop import Loop

WATCHDOG_SECONDS = 20  # short, because the test waits this long for a hung agent
HOSTS_FILE = "distributed_hosts.yaml"


@dataclass
class Fleet:
    """Created by `__main__` once the hosts are up. `hosts` are the machines that are or were in the hosts file."""

    control: ControlMachine
    hosts: list[TestHost]
    spare: list[TestHost]  # running machines that Ansible has not installed

    def __post_init__(self) -> None:
        """Write the hosts file from docs/guides/deployment.md, restricted to the hosts that exist."""
        names = {host.name for host in self.hosts}
        lines = page.hosts_file().splitlines(keepends=True)
        self.hosts_file = "".join(line for line in lines if not line.startswith("  ") or _named(line) in names)
        settings = self.control.playbooks / "group_vars" / "all.yml"
        settings.parent.mkdir()
        variables = {
            "spore_agent_watchdog_seconds": WATCHDOG_SECONDS,
            "spore_agent_environment": {"SPORE_METADATA_URL": METADATA_URL},
        }
        settings.write_text(yaml.safe_dump(variables))
        self.loop = Loop(self)

    @property
    def hosts_file(self) -> str:
        return (self.control.playbooks / HOSTS_FILE).read_text()

    @hosts_file.setter
    def hosts_file(self, text: str) -> None:
        (self.control.playbooks / HOSTS_FILE).write_text(text)

    def remove_host(self, name: str) -> None:
        """Remove a host from the hosts file."""
        kept = [line for line in self.hosts_file.splitlines(keepends=True) if _named(line) != name]
        self.hosts_file = "".join(kept)
        self.hosts.remove(self.host(name))

    def edit_host(self, name: str, old: str, new: str) -> None:
        """Replace the first `old` in a host's line of the hosts file."""
        (line,) = (line for line in self.hosts_file.splitlines() if _named(line) == name)
        assert old in line, line
        self.hosts_file = self.hosts_file.replace(line, line.replace(old, new, 1))

    def set_keys(self, name: str, keys: str) -> None:
        self.edit_host(name, "{", f"{{{keys}, ")

    def mark(self, name: str, issuer: bool) -> None:
        """Set or clear a host's `issuer` flag in the hosts file."""
        mark, lines = ", issuer: true", self.hosts_file.splitlines(keepends=True)
        (number,) = (index for index, line in enumerate(lines) if _named(line) == name)
        lines[number] = lines[number].replace(mark, "")
        if issuer:
            lines[number] = lines[number].replace(", provider:", f"{mark}, provider:")
        self.hosts_file = "".join(lines)

    def issuers(self) -> set[str]:
        """Return the hosts that have the CA key."""
        return {host.name for host in self.hosts if (host.root / "var/lib/spore/identity/ca.key").exists()}

    def add(self, name: str, entry: str) -> None:
        """Add a spare machine to the hosts file."""
        self.hosts_file += f"  {name}: {entry}\n"
        host = next(host for host in self.spare if host.name == name)
        self.spare.remove(host)
        self.hosts.append(host)

    def host(self, name: str) -> TestHost:
        return next(host for host in [*self.hosts, *self.spare] if host.name == name)

    # --- running commands ---

    def follow(self, heading: str, without: tuple[str, ...] = ()) -> Iterator[tuple[str, CommandResult]]:
        """Run the commands in a section of docs/guides/deployment.md and yield each with its output.

        Commands that contain a text of `without` are skipped. An `export` on a host applies to the later commands.
        TOKEN is replaced with the output of the last `spore token`.
        """
        exported, token = "", ""
        for line in page.sections()[heading]:
            if any(text in line.words for text in without):
                continue
            words = re.sub(r"\bTOKEN\b", token, line.words)
            if not line.host:
                yield words, self.control.shell(words)
                continue
            print(f"          {line.host}# {line.words}", flush=True)
            result = self.on(line.host, f"{exported}{words}")
            exported += f"{words}\n" if words.startswith("export ") else ""
            token = result.strip() if words == "spore token" else token
            yield words, CommandResult(result, {})

    def play(self, words: str, fails: bool = False) -> CommandResult:
        return self.control.shell(f"ansible-playbook -i {HOSTS_FILE} {words}", fails)

    def on(self, name: str, command: str, seconds: float = 120.0) -> str:
        return self.host(name).ssh(self.control.key, command, seconds)

    def as_user(self, name: str, command: str) -> str:
        return self.host(name).ssh(self.control.key, command, user=LOGIN)

    # --- inspecting hosts ---

    def started(self, name: str) -> str:
        """Return a value that changes whenever the agent restarts."""
        unit = "systemctl show --property ExecMainStartTimestampMonotonic --value spore.service"
        return self.on(name, unit if self.host(name).systemd else "cat /var/lib/spore/spot.pid").strip()

    def account(self, name: str) -> str:
        """Return the user as which the agent runs."""
        unit = "systemctl show --property MainPID --value spore.service"
        pid = int(self.on(name, unit if self.host(name).systemd else "cat /var/lib/spore/spot.pid"))
        return self.on(name, f"stat --format %U /proc/{pid}").strip()

    def release(self, name: str) -> str:
        """Return the release that a host's agent reports."""
        return str(self.status(name)["release"])

    def status(self, name: str) -> dict[str, Any]:
        answer: dict[str, Any] = yaml.safe_load(self.on(name, "spore status --json"))
        return answer

    def sees_all_hosts(self, name: str) -> bool:
        """Return whether an agent sees all hosts alive, and no other members than the disconnected spares."""
        expected = {host.name: "alive" for host in self.hosts if host.name != name}
        expected |= {host.name: "down" for host in self.spare if not host.is_connected}
        members = yaml.safe_load(self.on(name, "spore status --cluster --json"))["cluster_members"]
        known = [row for row in members if row["node"] in expected or row["expected"]]
        return {row["node"]: row["state"] for row in known if row["node"] != name} == expected

    def files(self, name: str) -> Path:
        """Return the path of a host's root directory, as seen from outside the host."""
        return self.host(name).root / "var/lib/spore/files"

    def until(self, what: str, condition: Callable[[], object], seconds: float = 120.0) -> None:
        """Poll twice a second until `condition` is true. Raises AssertionError with `what` on timeout."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                if condition():
                    return
            except HostFailedError as error:
                what = f"{what} ({error})" if len(what) < 200 else what
            if time.monotonic() > deadline:
                raise AssertionError(f"not within {seconds:.0f} s: {what}")
            time.sleep(0.5)

    def until_none(self, find_faults: Callable[[], list[str]], seconds: float, pause_seconds: float = 1.0) -> None:
        """Poll until there are no faults. Unlike `until`, this tolerates no failed command."""
        deadline = time.monotonic() + seconds
        while faults := find_faults():
            assert time.monotonic() < deadline, f"after {seconds:.0f} s: {faults}"
            time.sleep(pause_seconds)

    def journals(self) -> str:
        """Return the tail of each agent's log, for printing when a step fails."""
        tails = []
        for host in (*self.hosts, *self.spare):
            command = (
                "journalctl --no-pager -n 25 -u spore.service" if host.systemd else "tail -n 25 /var/lib/spore/spot.log"
            )
            try:
                tails.append(f"--- {host.name}\n{self.on(host.name, command, 10.0)}")
            except (HostFailedError, subprocess.TimeoutExpired) as error:
                tails.append(f"--- {host.name}: {error}")
        return "\n".join(tails)


def _named(line: str) -> str:
    """Return the host that a line of the hosts file defines, or ""."""
    found = re.match(r"  ([a-z]+):", line)
    return found[1] if found else ""
