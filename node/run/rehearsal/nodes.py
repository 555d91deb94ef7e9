"""The temporary cluster of a rehearsal: one node that stores the copies, and a new node for each attempt.

The agents listen on loopback only, and know nothing of the user's cluster, buckets or cloud.
"""

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from node.base.host.atomic_files import make_node_folder
from node.base.host.cloud_detection import MACHINE_VARIABLES
from node.base.host.interpreter import python_running
from node.base.host.log_file import LOG
from node.base.ipc.address import THROWAWAY_MARK
from node.base.ipc.errors import AgentStartingError, CommandError
from node.commands.workflows import HOSTS_FILE
from node.commands.workflows.background import NOT_INHERITED, agent_process, last_log_line
from node.peers.pki.identity import begin_join, init_identity, install_identity
from node.run.command.supervisor import bind_to
from protocol.errors import Code

CLUSTER = "rehearsal"
HOLDER = "holder"
MACHINES = ("machine-1", "machine-2")
NOTICE_SECONDS = 30  # as on GCP and Azure
START_SECONDS = 120.0  # generous, because a trainer may be using every core
ROUTING = {"min_copies": 1, "bandwidth_limit": "none", "max_disk_usage_percent": 99, "min_free_disk_percent": 1}


class Nodes:
    """Creates the nodes' data directories in `scratch`. The kernel kills their agents when this process exits."""

    def __init__(self, scratch: Path, pause: Callable[[], None]) -> None:
        self._scratch = scratch
        self._pause = pause
        self._agents: dict[str, subprocess.Popen[bytes]] = {}
        # An explicit provider keeps an agent from querying the metadata service of the machine's real one.
        hosts: dict[str, object] = {HOLDER: {"address": _free_address(), "issuer": True, "provider": HOLDER}}
        hosts |= {name: {"ephemeral": True, "provider": name} for name in MACHINES}
        text = json.dumps({"cluster": CLUSTER, "sync_routing": ROUTING, "hosts": hosts})
        for directory in map(self.directory, hosts):
            make_node_folder(directory)
            (directory / HOSTS_FILE).write_text(text)
        (scratch / THROWAWAY_MARK).touch()
        now = time.time()
        issuer = init_identity(self.directory(HOLDER), CLUSTER, HOLDER, now=now)
        for name in MACHINES:
            certificate = issuer.issue(begin_join(self.directory(name), name), name, ephemeral=True, now=now)
            install_identity(self.directory(name), issuer.ca_pem, certificate, node=name, pin=issuer.ca_pin, now=now)

    def directory(self, name: str) -> Path:
        """Return the data directory of one of the rehearsal's nodes."""
        return self._scratch / name

    def process(self, name: str) -> int:
        """Return the PID of a node's agent, which is also the id of its session."""
        return self._agents[name].pid

    def start(self, name: str) -> None:
        """Start a node's agent, and wait until it answers. Raises CommandError.

        Each attempt gets a new node, so that it must restore from the holder as a new machine would.
        """
        # The agent must not inherit the settings of the user's node, or those that describe the real machine.
        foreign = ("SPORE_", *MACHINE_VARIABLES, *NOT_INHERITED)
        environment = {key: value for key, value in os.environ.items() if not key.startswith(foreign)}
        environment["SPORE_NOTICE_SECONDS"] = str(NOTICE_SECONDS)
        if name != HOLDER:
            environment["SPORE_LISTEN"] = _free_address()
        with (self.directory(name) / LOG).open("ab") as log:
            self._agents[name] = subprocess.Popen(
                [*python_running("node.cli"), "agent", str(self.directory(name))],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                start_new_session=True,
                preexec_fn=partial(bind_to, os.getpid(), signal.SIGKILL),  # noqa: PLW1509 - there is no other thread
            )
        self._await_answer(name)

    def _await_answer(self, name: str) -> None:
        """Wait until a new agent answers. Raises CommandError with its last log line if it exits or takes too long.

        An attempt that found no agent would start one of its own, without the rehearsal's environment. The log is
        quoted because it is deleted with the rehearsal's nodes.
        """
        until = time.monotonic() + START_SECONDS
        while self._agents[name].poll() is None and time.monotonic() < until:
            with suppress(AgentStartingError):
                if agent_process(self.directory(name)) is not None:
                    return
            self._pause()
        last = last_log_line(self.directory(name))
        message = f"the rehearsal's agent does not start in {self._scratch}: {last}"
        raise CommandError(f"{message}; $TMPDIR chooses another directory", code=Code.STARTUP_FAILED)

    def give_notice(self, name: str) -> None:
        """Make a node's agent act as if its machine had a preemption notice."""
        self._agents[name].send_signal(signal.SIGUSR1)


def _free_address() -> str:
    """Return a loopback address whose port is free at this moment."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"
