"""Starts the command with its checkpoint, and waits until the commands of all ranks on this host have ended."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial

from node.base.ipc.client import ask
from node.base.ipc.errors import CommandError
from node.run import EXIT_CANNOT_EXECUTE
from node.run.checkpoint.environment import command_environment, inherited
from node.run.checkpoint.resume_arguments import has_placeholder, with_arguments, with_arguments_outside_torchrun
from node.run.command import slurm
from node.run.command.observer import Observer
from node.run.command.output.recorder import Recorder, Target
from node.run.command.supervisor import Ending, StopRequest
from node.run.hosts.agreement import Start
from node.run.hosts.launcher import is_local, restarts_workers
from node.run.hosts.wrappers import run_as_other_rank
from node.run.messages import say
from node.run.options import Options
from node.run.resources import Resources
from node.run.writer.directories import remove_keeping_files
from protocol.errors import code_of
from protocol.streams.summary import output_stream


@dataclass(frozen=True, slots=True)
class Execution:
    """Runs the command of one attempt. Methods raise CommandError if it cannot be started."""

    options: Options
    held: Resources

    def run_as_other_rank(self) -> int:
        """Run the command of a rank other than this host's first, whose `spore run` does everything else."""
        options = self.options
        address = self.held.other_ranks.address
        with self._reporting_start_failure():
            return run_as_other_rank(
                address, options.command, inherited(), self.held.supervisor, options.hosts_seconds, self._record_output
            )

    def run(self, observer: Observer, start: Start, host: int) -> Ending:
        """Run the command with the checkpoint that `observer` chose, and return how this host's commands ended.

        The checkpoint reaches the command as arguments and as variables. The caller needs the ending to tell a finished
        run from a preempted one, which must be continued.
        """
        options = self.options
        held = self.held
        checkpoint = observer.restored
        if checkpoint is None and not options.mkdir:
            with held.watches.ending_on_error():
                remove_keeping_files(options.folder, options.data, say)
        self._announce_checkpoint(observer, start)
        target = self._output_target(host)
        arguments = observer.selector.arguments()
        if self._wrap_restarted_workers(observer):
            command = with_arguments_outside_torchrun(options.command, arguments)
        else:
            command = with_arguments(options.command, arguments)
        observer.files.index_labels(options, command)
        passed = observer.selector.choice.certain
        variables = command_environment(options, held.agent.directory, passed, observer.files)

        self._report_start(observer)
        held.events.write_about("started", checkpoint, command=command)
        with held.supervisor.signals_blocked():
            observer.start(held.supervisor.changed_at)
        recorder = self._record_output(target)  # before other ranks can write to a file that they share with this one
        others_target = None if target is None else replace(target, others_files=recorder.files)
        held.other_ranks.start(variables, arguments, others_target)
        with self._reporting_start_failure():
            own_ending = held.supervisor.run(command, inherited() | variables, self._poll, recorder.outputs)

        ending = held.other_ranks.await_endings(own_ending, held.stop_request)
        recorder.end(f"spore: the command exited with {ending.code}\n")
        # Slurm may have signalled only the tasks of an srun in the command, and not this process.
        if not (ending.preempted or ending.interrupted) and slurm.was_preempted(os.environ):
            say("Slurm has preempted the job")
            return replace(ending, preempted=True)
        return ending

    def _announce_checkpoint(self, observer: Observer, start: Start) -> None:
        """Tell the user whether the checkpoint was restored, was in the directory already, or does not exist.

        The wording shows a user who expects to continue a run that it starts over, or that it uses local files that did
        not come from its snapshots.
        """
        name = self.options.name
        if observer.restored is None and start.continued:
            say(f"the files of {name} are restored; the command must find its own checkpoint (see --checkpoints)")
        elif observer.restored is None:
            say(f"{name} starts without a checkpoint")
        elif start.continued or start.checkpoint is not None:
            say(f"{name} is restored to {observer.restored.label}")
        else:
            say(f"{name} finds {observer.restored.label} in its directory")

    def _output_target(self, host: int) -> Target | None:
        """Return where the command's output is stored, or None with `--no-log`.

        `spore logs` reads the output from there, even after this machine is gone. A private node first reads the
        earlier attempts' output records from the bucket, so that it can retire old output.
        """
        options = self.options
        agent = self.held.agent
        if not options.keeps_output:
            return None
        if agent.bucket is not None:
            with suppress(CommandError):  # only the retirement of old output depends on it
                ask(agent.directory, "adopt_stream", name=output_stream(options.name, 0))
        attempt = self.held.ownership.leases[-1].token
        writers = options.launch.hosts * options.launch.wrappers
        return Target(str(agent.directory), options.name, attempt, host, writers)

    def _record_output(self, target: Target | None) -> Recorder:
        """Begin to record the output of the command that starts next."""
        held = self.held
        is_first_rank = self.options.launch.wrapper == 0
        with held.supervisor.signals_blocked():
            held.recorder = Recorder(target, held.supervisor.agents, say, is_first=is_first_rank)
        return held.recorder

    def _wrap_restarted_workers(self, observer: Observer) -> bool:
        """If torchrun restarts its workers, start them through a script that passes the newest checkpoint.

        Returns whether that script is used. If it is needed and cannot be used, the user gets a warning, because a
        restarted worker would repeat the steps since the attempt began.
        """
        options = self.options
        if not restarts_workers(options.command, os.environ):
            return False
        can_wrap = options.launch.hosts == 1 and is_local(options.command, os.environ)
        if can_wrap and observer.files.wrap_workers(has_placeholder(options.command)):
            return True
        advice = "to restore at each restart, use `torchrun --no-python ... spore run ...`"
        say(f"warning: workers that torchrun restarts get the checkpoint of their first start; {advice}")
        return False

    def _report_start(self, observer: Observer) -> None:
        """Tell the agent that the command starts next, so that it attributes later reads and saves to the command.

        A read of the restored checkpoint then shows that the command has resumed. The command line is reported for
        `spore runs` and the alerts.
        """
        options = self.options
        agent = self.held.agent
        watch_names = self.held.watches.names.values()
        if watch_names:  # only now, because this process has read the checkpoints too
            observer.expect_read(agent.ask, agent.directory, options.again)
        for name in watch_names:
            agent.ask("run_started", name=name)
        lease = self.held.ownership.lease_named(options.name)
        if lease is None:
            return
        observer.report.send = partial(agent.ask, "run_resumption", run=lease.run, token=lease.token)
        shown = options.shown_command
        checkpoint = observer.restored.path if observer.restored else ""
        with suppress(CommandError, TimeoutError):  # it only informs `spore runs` and the alerts
            agent.ask("run_report", run=lease.run, token=lease.token, command_line=shown, checkpoint=checkpoint)

    @contextmanager
    def _reporting_start_failure(self) -> Iterator[None]:
        """Turn a failure to execute the command into the exit code that a shell uses, and end the watches.

        No flush follows to end them, and a watch that stayed would store later changes to the directory as the run's
        newest state.
        """
        try:
            yield
        except OSError as error:
            self.held.watches.end()
            message = f"{self.options.command[0]} cannot be started: {error.strerror}"
            raise CommandError(message, EXIT_CANNOT_EXECUTE, code=code_of(error)) from error

    def _poll(self) -> StopRequest | None:
        """Lock a directory that the command has created, and return any reason to stop. The supervisor polls this."""
        self.held.locks.lock_if_recreated()
        return self.held.stop_request()
