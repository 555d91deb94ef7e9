"""Everything that an attempt holds, and the order in which it is released."""

from contextlib import ExitStack
from functools import partial

from node.base.ipc import runs
from node.run.agent.agent_link import AgentLink
from node.run.command.observer import Observer
from node.run.command.output.recorder import Recorder
from node.run.command.supervisor import StopRequest, Supervisor
from node.run.conclusion.outcome import Outcome
from node.run.events import Events
from node.run.hosts.rendezvous import Rendezvous
from node.run.hosts.wrappers import OtherRanks, address_of
from node.run.messages import say
from node.run.options import Options
from node.run.restoring.inputs import Inputs
from node.run.restoring.watches import RunWatches
from node.run.writer.directories import DirectoryLocks
from node.run.writer.ownership import Ownership


class Resources:
    """The parts of one attempt. Each begins empty, so that `close` works whenever the attempt ends."""

    def __init__(self, options: Options) -> None:
        launch = options.launch
        self.cleanup = ExitStack()
        self.events = Events(None if launch.wrapper else options.events)
        on_stop = partial(self.events.write, "stopping")
        self.supervisor = Supervisor(
            options.notice_signal,
            say,
            options.folders,
            options.resume.globs,
            on_stop,
            on_wake=lambda: self.watches.note_alive(),  # noqa: PLW0108 - the watches are built on the supervisor
        )
        self.agent = AgentLink(options.data, self.supervisor)
        self.inputs = Inputs(say)
        self.cleanup.callback(self.inputs.close)
        self.locks = DirectoryLocks(self.cleanup)
        self.watches: RunWatches = RunWatches(self.agent, self.cleanup)
        self.ownership = Ownership(self.agent, self.watches, self.supervisor)
        self.other_ranks = OtherRanks(address_of(options.name, launch.host, options.folder), launch.wrappers - 1)
        self.recorder = Recorder(None, self.supervisor.agents, say)
        self.rendezvous: Rendezvous | None = None  # if the job has several hosts
        self.observer: Observer | None = None  # once the directory is restored

    def stop_request(self) -> StopRequest | None:
        """Return the most urgent reason to stop the command, if any, and pass it on to this host's other ranks.

        It is checked before the start, and the supervisor polls it afterwards. Only this rank hears from the agent and
        the other hosts, so the other ranks depend on it.
        """
        requests = [lease.stop_request() for lease in self.ownership.leases]
        if self.rendezvous is not None:
            requests.append(self.rendezvous.stop)
        if self.observer is not None:
            requests.append(self.observer.stop)
        pending = [request for request in requests if request is not None]
        most_urgent = min(pending, key=lambda request: (not request.at_once, request.deadline), default=None)
        self.other_ranks.forward(most_urgent)
        return most_urgent

    def close(self, outcome: Outcome, exit_code: int) -> None:
        """Release everything. The output is stored before the leases end, and the agent is stopped last.

        A follower of the log stops soon after the run has finished, and each earlier step may still need the agent.
        """
        self.supervisor.defer_signals()
        if self.observer is not None:
            self.observer.close()
        self.recorder.await_agent()
        if self.rendezvous is not None:
            self.rendezvous.close()
        self.ownership.release(outcome)
        self.cleanup.close()
        self.other_ranks.close(exit_code)
        self.events.write("ended", state=outcome.state if exit_code else runs.FINISHED, exit_code=exit_code)
        self.recorder.await_reader()
        # Without a lease, a private agent that was running already may be serving another attempt.
        is_ours = bool(self.ownership.leases) or self.agent.was_started_here
        if self.agent.stops_with_attempt and is_ours:
            self.agent.stop()
