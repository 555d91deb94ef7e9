"""Begins and ends the watches through which the agent stores a run's directories."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from node.base.files.exclusions import why_rules_are_refused
from node.base.ipc import runs
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.restore.attempt_label import labelling
from node.run.agent.agent_link import AgentLink
from node.run.options import Options
from node.run.writer.lease import Lease
from node.saves.attempts import recording


class RunWatches:
    """The watches of one attempt. `cleanup` is closed when the attempt ends. Methods raise CommandError."""

    def __init__(self, agent: AgentLink, cleanup: ExitStack) -> None:
        self.names: dict[Path, str] = {}  # of all watches that the attempt has begun, also after `end`
        self._agent = agent
        self._cleanup = cleanup
        self._touches: list[Callable[[], None]] = []

    def note_alive(self) -> None:
        """Record that all writes until now are this attempt's."""
        for touch in self._touches:
            touch()

    def end_leftovers(self, options: Options) -> None:
        """End the watches that a killed or unsafe attempt of this run has left, because a restore follows.

        Such a watch would store the half-restored directory as the run's newest snapshot.
        """
        for row in self._agent.ask("watches", only="running"):
            run = row["name"].partition("/host-")[0].partition(runs.DIRECTORY)[0]
            is_this_hosts = options.launch.hosts == 1 or row["path"] == str(options.folder)  # hosts may share an agent
            if row["watched"] and run == options.name and is_this_hosts:
                with suppress(CommandError):
                    self._agent.ask("unwatch", name=row["name"])

    def announce(self, folder: Path, name: str, lease: Lease, options: Options, starts_again: bool) -> None:
        """Tell the agent which attempt watches a directory next, so that it protects the snapshots at risk.

        A command that starts over, or another run with the same name, could otherwise push the good checkpoints out of
        retention.
        """
        # A local record of the attempt's start and end tells its writes from those that another program makes later.
        touch = self._cleanup.enter_context(recording(self._agent.directory, name, folder))
        self._touches.append(touch)
        response = self._agent.ask(
            "run_attempt",
            run=lease.run,
            token=lease.token,
            path=str(folder),
            name=name,
            program=options.line.text,
            again=starts_again,
            force=options.force,
            checkpoints=list(options.resume.globs),
        )
        lease.on_response(response)

    def begin(self, folder: Path, name: str, keep_last: int, continued: bool, **job_terms: object) -> None:
        """Have the agent store a directory. One that does not continue the newest snapshot needs a forced watch."""
        if why := why_rules_are_refused(str(folder)):  # no checkpoint below that file would be found or stored
            raise CommandError(why, EXIT_USAGE)
        row = self._agent.ask(
            "watch", path=str(folder), name=name, keep_last=keep_last, force=not continued, **job_terms
        )
        self.names[folder] = name
        if "lineage" in row:  # the agent states it for a watch that `announce` has claimed
            self._cleanup.enter_context(labelling(folder, self._agent.directory, name, row["lineage"]))

    def end(self) -> None:
        """Stop watching, so that a later cleanup of the directory does not become the run's newest state."""
        for folder in list(self.names):
            with suppress(CommandError, TimeoutError):
                self._agent.ask("unwatch", name=str(folder))

    @contextmanager
    def ending_on_error(self) -> Iterator[None]:
        """End the watches if the block raises CommandError, because the command will then not be started."""
        try:
            yield
        except CommandError:
            self.end()
            raise
