"""Holds all leases of one attempt, which together keep other writers out of its run."""

from pathlib import Path

from node.base.ipc.errors import CommandError
from node.run import EXIT_UNSAFE
from node.run.agent.agent_link import AgentLink
from node.run.command.supervisor import Supervisor
from node.run.conclusion.outcome import Outcome
from node.run.messages import say
from node.run.options import Options
from node.run.restoring.watches import RunWatches
from node.run.writer.lease import Lease
from node.run.writer.protections import ProtectionPrinter
from protocol.errors import Code


def _ignore(response: object) -> None:
    pass


class Ownership:
    """`leases` has this host's seat if the job has several hosts, and then the run's lease on the first host."""

    def __init__(self, agent: AgentLink, watches: RunWatches, supervisor: Supervisor) -> None:
        self.leases: list[Lease] = []
        self._agent = agent
        self._watches = watches
        self._supervisor = supervisor
        self._holds_bucket_lease = False

    def lease_named(self, name: str) -> Lease | None:
        """Return the lease of a run or a seat, if this attempt has acquired it."""
        return next((lease for lease in self.leases if lease.run == name), None)

    def acquire(self, name: str, options: Options) -> Lease:
        """Take the lease of the run or of a seat, unless this attempt has it, and keep it renewed until `release`.

        The run's lease keeps a second writer from mixing its snapshots with this one's. A seat is one host's lease in a
        job, through which the other hosts find it. Raises CommandError if another writer is live.
        """
        if (held := self.lease_named(name)) is not None:
            return held
        is_run = name == options.name  # only one host prints the run's protections and alerts
        on_response = (
            ProtectionPrinter(name, options.folder, options.restore_options, say).print_new if is_run else _ignore
        )
        lease = Lease(self._agent.directory, name, say, self._agent.restart_if_ours, self._watches.end, on_response)
        lease.has_notice_signal = options.notice_signal is not None
        self._acquire_in_bucket(lease, options)
        lease.acquire(options.force)
        self.leases.append(lease)
        with self._supervisor.signals_blocked():
            lease.start_renewing(lambda: self._supervisor.stopping)
        return lease

    def _acquire_in_bucket(self, lease: Lease, options: Options) -> None:
        """With `--to`, take the bucket's lease first, because private nodes cannot see each other's leases."""
        bucket = self._agent.bucket
        if bucket is None:
            return
        bucket.watches.update(options.other_watch_names().values())
        bucket.acquire()
        self._holds_bucket_lease = True
        with self._supervisor.signals_blocked():
            bucket.start_renewing(on_taken=lease.lose)
        # The last writer may have saved since, and the agent's lease must follow that writer's.
        self._agent.adopt_from_bucket(options)

    def require_not_taken_over(self, folder: Path) -> None:
        """Raise CommandError if another writer has taken a lease. This attempt's files must then not be stored."""
        for lease in self.leases:
            if lease.taken is not None:
                self._watches.end()
                message = f"{lease.taken.why}, so this one stopped; its last writes are only in {folder}"
                raise CommandError(message, EXIT_UNSAFE, code=Code.CONFLICT)

    def release(self, outcome: Outcome) -> None:
        """Record in each lease how the attempt ended, so that the next attempt can take it without a wait."""
        if self._agent.bucket is not None and self._holds_bucket_lease:
            self._agent.bucket.release(outcome.state, outcome.exit_code)
        for lease in reversed(self.leases):
            lease.release(outcome.state, outcome.exit_code, last=self._agent.stops_with_attempt)
