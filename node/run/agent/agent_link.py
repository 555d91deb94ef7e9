"""Finds or starts the agent that stores a run, sends it requests, and stops it if it serves only this attempt."""

import os
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from node.base.host.daemon_calls import start_call
from node.base.ipc.client import Client, ask_within
from node.base.ipc.errors import CommandError
from node.base.ipc.runs import RUNNING
from node.commands.restore.progress import RestoreProgress
from node.commands.workflows.background import ensure_agent
from node.commands.workflows.errors import usage_errors
from node.objectstore.locations import FILE, Location
from node.run.agent import alerting
from node.run.agent.nodes import join_if_needed
from node.run.command.supervisor import Supervisor
from node.run.messages import say
from node.run.options import Options
from node.run.writer.lease import ANSWER_SECONDS
from protocol.errors import Code
lazy from node.commands.workflows.lifecycle import stop_agent
lazy from node.objectstore.configured import location_of
lazy from node.objectstore.opening import open_bucket
lazy from node.run.agent.bucket import BucketLease, private_node, try_rights


class AgentLink:
    """The agent of one attempt. `directory` is its data directory. Methods raise CommandError."""

    def __init__(self, directory: Path, supervisor: Supervisor) -> None:
        self.directory = directory
        self.bucket: BucketLease | None = None  # with `--to`; the agent is then a private node of this run
        self.was_started_here = False
        self.stops_with_attempt = False
        self._supervisor = supervisor
        self._force = False
        self._reported: set[str] = set()  # the damage in the bucket

    def connect(self, options: Options) -> None:
        """Make sure that an agent runs: this machine's node of the cluster, or with `--to` a private node.

        The agent keeps the run's leases and snapshots, so nothing can be restored or stored without one.
        """
        self._force = options.force
        if options.to is None:
            alerting.warn_of_unused_variable(say)
            self.directory = join_if_needed(self.directory, options.node, options.wait_seconds, say)
            self.ensure_running()
            return
        with usage_errors(ValueError):
            location = location_of(options.to, options.data)
        if location.scheme != FILE and not os.path.exists(options.data / "runs"):
            self._start_first_node(options, location)
            return
        self._try_bucket(options, location)
        self.directory = private_node(options.data, location, options.name)
        self._stop_leftover()
        alerting.pass_on_settings(options.data, self.directory, say)
        self.ensure_running()

    def _try_bucket(self, options: Options, location: Location) -> None:
        """Read the lease, and raise BucketError if the bucket or the credentials are wrong."""
        bucket = open_bucket(location)
        self.bucket = BucketLease(bucket, options.name, say, options.shown_command)
        self.bucket.read()
        try_rights(bucket, options.name, say)

    def _start_first_node(self, options: Options, location: Location) -> None:
        """Try the bucket while the agent starts, because each spends long on its imports.

        A machine without private nodes has no upload and no trash that a node with a wrong bucket could disturb. Such a
        node is deleted again.
        """
        self.directory = private_node(options.data, location, options.name)
        alerting.pass_on_settings(options.data, self.directory, say)
        with self._supervisor.signals_blocked():
            trial = start_call("bucket-trial", partial(self._try_bucket, options, location))
        self.stops_with_attempt = True
        self.ensure_running()
        if trial.exception() is not None and self.was_started_here:
            self.stop(now=True)
            self.stops_with_attempt = False
            shutil.rmtree(self.directory, ignore_errors=True)
            with suppress(OSError):
                self.directory.parent.rmdir()
        trial.result()

    def _stop_leftover(self) -> None:
        """Stop a private agent that an earlier attempt has left uploading. Its successor gets this process's keys."""
        with suppress(CommandError, TimeoutError):
            if all(run["state"] != RUNNING for run in self.ask("runs")):
                self.stop(now=True)

    def ensure_running(self) -> None:
        """Start the agent unless it runs, and decide whether it must be stopped when the attempt ends.

        A cluster's agent normally stays, because it serves other runs and nodes too. A private node has no use after
        its run.
        """
        with self._supervisor.signals_unblocked():  # the agent would inherit blocked signals
            agent = ensure_agent(self.directory)
        if agent.child:
            # The supervisor must not signal or await this child as a process of the command.
            self._supervisor.agents.add(agent.process)
            self.was_started_here = True
        serves_only_this_run = self.bucket is not None
        dies_with_this_process = agent.child and os.getpid() == 1  # the kernel kills all processes when PID 1 exits
        if serves_only_this_run or dies_with_this_process:
            self.stops_with_attempt = True

    def restart_if_ours(self) -> None:
        """Restart an agent that this process started. Any other agent has an owner, who may have stopped it."""
        if self.was_started_here:
            self.ensure_running()

    def keep_uploading(self) -> None:
        """Leave the agent running after a failed flush, so that it can finish the upload. PID 1 cannot do that."""
        if os.getpid() != 1:
            self.stops_with_attempt = False

    def adopt_from_bucket(self, options: Options) -> None:
        """With `--to`, have the private node learn the run's snapshots, holds and last result from the bucket.

        The node has no peers to tell it of earlier attempts, so on a new machine an existing run would otherwise look
        new. If damage has left a run no checkpoint, it starts only with --force.
        """
        if self.bucket is None:
            return
        progress = RestoreProgress(options.wait_seconds, say)
        with Client(self.directory) as client:
            for name in (options.name, *options.other_watch_names().values()):
                damage = progress.patiently(partial(client.ask, "adopt_stream", name=f"watch/{name}"))["damage"]
                if not damage or damage in self._reported:
                    continue
                if not (self._force or client.ask("snapshots", name=name)[0]["checkpoint"]):
                    message = f"{damage}; `spore restore` returns the intact files, and --force starts without them"
                    raise CommandError(message, code=Code.UNAVAILABLE)
                self._reported.add(damage)
                say(f"warning: {damage}")

    def ask(self, request: str, **arguments: Any) -> Any:
        """Send one request on a new connection, so that any thread may ask. Raises TimeoutError if the agent hangs."""
        return ask_within(self.directory, ANSWER_SECONDS, request, **arguments)

    def stop(self, now: bool = False) -> None:
        """Shut the agent down. A failure is ignored, because the attempt's result is decided by now."""
        with suppress(CommandError):
            stop_agent(self.directory, now=now)
