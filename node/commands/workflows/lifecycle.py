"""Stops, restarts and reloads the agent of a data directory, whoever started it, and finds its log.

An agent that systemd or `spore-spot.sh` supervises is controlled through its supervisor, which would otherwise start it
again. The agent is usually not a child of this process, so its events tell the outcome, and not its exit code.
"""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

lazy import psutil

from node.base.host.log_file import LOG, SCRIPT_LOG
from node.base.host.polling import poll_until
from node.base.ipc.client import Client, patient
from node.base.ipc.errors import EXIT_USAGE, AgentStartingError, CommandError, NoAgentError
from node.commands.workflows import background, systemctl
from node.commands.workflows.background import ANSWER_SECONDS, POLL_SECONDS, START_SECONDS, RunningAgent
from node.commands.workflows.systemd_unit import Unit
from protocol.errors import Code
from storage import presence
lazy from node.base.host.cloud_detection import MACHINE_VARIABLES
lazy from node.config.errors import ConfigError, StartupError
lazy from node.peers.pki.identity import IdentityError
lazy from node.peers.pki.load_node import load_node

STOP_SECONDS = 900.0  # far above any provider's grace period
REASONS_MAX = 20  # the log has all of them
# prefixes of the variables that an agent reads: settings, credentials, proxies and trusted CAs
AGENT_VARIABLES = (
    "SPORE_",
    *("AWS_", "AZURE_", "GOOGLE_", "CLOUDSDK_", "GS_", "GCE_METADATA_", "NO_GCE_CHECK", "STORAGE_EMULATOR_HOST"),
    *("IDENTITY_", "IMDS_ENDPOINT", "MSI_"),  # Azure's managed identities; see azure.identity.ManagedIdentityCredential
    *("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "all_proxy", "no_proxy"),
    *("REQUESTS_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR"),
)
PER_PROCESS = ("SPORE_SUPERVISOR", "SPORE_RESTART")


@dataclass(frozen=True, slots=True)
class Stopped:
    """The outcome of a stop. `safe` is true only if the agent reported that its final flush replicated everything."""

    was_running: bool
    safe: bool = False
    reasons: tuple[str, ...] = ()
    only_copy: str = ""  # the note of a cluster's only holder, which has no node to replicate to


@dataclass(frozen=True, slots=True)
class _Target:
    """A running agent, and its supervisor if it has one."""

    directory: Path
    process: int
    unit: Unit | None
    script: int

    @classmethod
    def of(cls, client: Client) -> _Target:
        directory, process = client.directory, background.process_of(client)
        if not process:
            message = f"the agent at {directory} runs in another container; run this command there"
            raise CommandError(message, EXIT_USAGE, code=Code.PERMISSION_DENIED)
        unit = systemctl.installed_unit(directory)
        unit = unit if unit and systemctl.main_process(unit) == process else None
        return cls(directory, process, unit, background.script_process(directory))

    def send(self, number: signal.Signals, process: int = 0) -> None:
        try:
            with suppress(ProcessLookupError):
                os.kill(process or self.process, number)
        except PermissionError:
            message = f"the agent at {self.directory} belongs to another user; run this as that user or as root"
            raise CommandError(message, EXIT_USAGE, code=Code.PERMISSION_DENIED) from None


def stop_agent(directory: Path, *, now: bool = False) -> Stopped:
    """Stop the agent after its final flush, or kill it `now`, and wait until it has exited. Raises CommandError."""
    if (client := _connect(directory)) is None:
        return _stop_supervisor(directory)
    with client:
        target = _Target.of(client)
        stopped = _stop(client, target, now, supervisor=True)
    _await_exit(target.script, directory)
    return stopped


def restart_agent(directory: Path, *, now: bool = False) -> RunningAgent:
    """Stop the agent if it runs, and start it. It keeps those of its variables that this process does not set."""
    kept: dict[str, str] = {}
    if (client := _connect(directory)) is not None:
        with client:
            try:
                load_node(directory)
            except (ConfigError, StartupError, IdentityError) as error:
                if getattr(error, "reason", "") != "permissions":  # another user's agent; `_stop` says so
                    message = f"the agent keeps running, because it could not start again: {error}"
                    raise CommandError(message, EXIT_USAGE, code=error.code) from None
            target = _Target.of(client)
            kept = _variables_of(target.process)
            _stop(client, target, now, supervisor=False)
    return background.ensure_agent(directory, defaults=kept)


def reload_agent(directory: Path) -> list[str]:
    """Have the agent reload its hosts file and certificates. Returns the settings that are not in effect.

    Raises CommandError if the agent rejects the files.
    """
    with patient(directory, START_SECONDS) as client:
        client.sock.settimeout(ANSWER_SECONDS)
        target, began = _Target.of(client), time.time()
        try:
            client.ask("limit")  # an agent that answers has installed its signal handlers
            if target.unit:
                systemctl.control(target.unit, "reload")
            else:
                target.send(signal.SIGHUP)
            answer = _await_reload(client, began)
        except TimeoutError:
            raise CommandError("the agent did not confirm the reload; see `spore logs`", code=Code.TIMEOUT) from None
        if answer["event"] == "not_reloaded":
            raise CommandError(answer["message"], EXIT_USAGE, code=Code.INVALID_CONFIG)
        return list(client.ask("status")["not_applied"])


def _await_reload(client: Client, began: float) -> dict[str, Any]:
    def answers() -> list[dict[str, Any]]:
        return [e for e in client.rows("events") if e["at"] >= began and e["event"] in ("reloaded", "not_reloaded")]

    if found := poll_until(answers, ANSWER_SECONDS, POLL_SECONDS):
        return found[-1]
    raise TimeoutError


def log_command(directory: Path, lines: int, follow: bool) -> list[str]:
    """Return the command that prints the end of the agent's log. Raises CommandError if it has no log."""
    if unit := systemctl.installed_unit(directory):
        return [*systemctl.journal(unit).split(), "--no-pager", "-o", "cat", "-n", str(lines), *["-f"] * follow]
    logs = [path for name in (LOG, SCRIPT_LOG) if presence.is_file(path := directory.absolute() / name)]
    if not logs:
        raise CommandError(
            f"{directory} has no log file; an agent that runs in the foreground logs to its standard error, and "
            "`spore events` shows its recent events",
            code=Code.NOT_FOUND,
        )
    return ["tail", "-n", str(lines), *["-F"] * follow, str(max(logs, key=os.path.getmtime))]


def _connect(directory: Path) -> Client | None:
    """Connect to the agent, waiting if it is starting. Returns None if no agent runs."""
    try:
        client = patient(directory, START_SECONDS)
    except AgentStartingError:
        raise
    except NoAgentError:
        if not presence.is_dir(directory / "identity"):
            raise
        return None
    client.sock.settimeout(ANSWER_SECONDS)
    return client


def _stop_supervisor(directory: Path) -> Stopped:
    """Stop a supervisor that is between two starts of the agent."""
    if unit := systemctl.installed_unit(directory):
        systemctl.control(unit, "stop")
    if script := background.script_process(directory):
        _Target(directory, script, None, script).send(signal.SIGTERM)
        _await_exit(script, directory)
    return Stopped(was_running=False)


def _stop(client: Client, target: _Target, now: bool, *, supervisor: bool) -> Stopped:
    """End the agent and wait for it. With `supervisor`, also end the script that would restart it."""
    script = target.script if supervisor else 0
    if now:
        if target.unit:
            systemctl.control(target.unit, "stop", "--no-block")
        elif script:
            target.send(signal.SIGTERM, script)
        target.send(signal.SIGKILL)
        _await_exit(target.process, target.directory)
        return Stopped(True, reasons=("the final flush was skipped",))
    try:
        # A second signal would abort a final flush that is in progress.
        leaving = "leaving" in [event["event"] for event in client.rows("events")]
    except TimeoutError:
        message = f"the agent at {target.directory} does not answer; `spore stop --now` kills it"
        raise CommandError(message, code=Code.AGENT_BUSY) from None
    client.request("events", {"follow": True})
    client.sock.settimeout(STOP_SECONDS)
    if target.unit and not leaving:
        systemctl.control(target.unit, "stop", "--no-block")
    elif not leaving:
        target.send(signal.SIGTERM, script)
    stopped = _outcome(_events(client))
    _await_exit(target.process, target.directory)
    if leaving and supervisor:
        _stop_supervisor(target.directory)
    return stopped


def _outcome(events: Iterator[dict[str, Any]]) -> Stopped:
    safe, reasons = False, list[str]()
    only_copy = ""
    for event in events:
        if event["event"] == "only_copy":
            only_copy = event["message"]
        safe |= event["event"] == "left"
        if event["event"] == "unsafe" and len(reasons) < REASONS_MAX:
            reasons.append(event["message"])
    if (safe or only_copy) and not reasons:
        return Stopped(True, safe, only_copy=only_copy)
    return Stopped(True, reasons=tuple(reasons) or ("the agent exited before it reported its final flush",))


def _events(client: Client) -> Iterator[dict[str, Any]]:
    """Yield followed events until the agent closes the connection or stays silent for too long."""
    with suppress(CommandError, TimeoutError):
        while (line := client.receive()).get("more"):
            yield line["answer"]


def _await_exit(process: int, directory: Path) -> None:
    if process and not poll_until(lambda: not _runs(process), STOP_SECONDS, POLL_SECONDS):
        message = f"process {process} of the agent at {directory} has not exited; check the disk and `spore logs`"
        raise CommandError(message, code=Code.TIMEOUT)


def _runs(process: int) -> bool:
    """Return whether a process is alive. A zombie keeps its locks until its last thread has exited."""
    with suppress(psutil.NoSuchProcess):
        found = psutil.Process(process)
        return bool(found.status() != psutil.STATUS_ZOMBIE or found.num_threads() > 1)
    return False


def _variables_of(process: int) -> dict[str, str]:
    """Return an agent's settings. If this process sets HTTPS_PROXY, the agent's https_proxy must not override it."""
    dropped = {*PER_PROCESS, *(name.swapcase() for name in os.environ)}
    with suppress(psutil.Error):
        found = psutil.Process(process).environ()
        kept = (*AGENT_VARIABLES, *MACHINE_VARIABLES)
        return {name: value for name, value in found.items() if name.startswith(kept) and name not in dropped}
    return {}
