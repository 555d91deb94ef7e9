"""Takes the leases, restores the directories and the inputs, and begins the watches, before the command starts."""

import os
from collections.abc import Collection
from contextlib import suppress
from dataclasses import asdict, replace
from hashlib import sha256
from pathlib import Path

from node.agent.safety.place_lists import note_run
from node.base.ipc import runs
from node.commands.workflows.errors import usage_errors
from node.run.command.observer import Observer
from node.run.hosts.agreement import Agreement, Start, watch_name
from node.run.hosts.rendezvous import RegroupError, Rendezvous, StopRequestedError
from node.run.hosts.shared_disk import all_hosts_share, host_marker, remove_stale_markers
from node.run.messages import say
from node.run.options import Options
from node.run.resources import Resources
from node.run.restoring.inputs import visible_directories
from node.run.restoring.resume import KnownRun, Resumption
from node.run.restoring.tidying import tidy_run_directory
from node.run.restoring.training import is_finished_result, require_same_command
from node.run.writer.directories import possible_watch_names
from node.run.writer.lease import Lease
from node.run.writer.other_runs import RunFiles
from node.run.writer.prefetch import prefetching
from node.saves.private_directory import make_private_directory
from node.saves.unclosed import search_data_directory
from protocol import shell
from protocol.shares.records import Job


class Preparation:
    """Prepares one host. `starts_again` says that the run had finished, or starts over.

    Methods raise CommandError.
    """

    def __init__(
        self, options: Options, held: Resources, resumption: Resumption, known: KnownRun, starts_again: bool
    ) -> None:
        self._options = options
        self._held = held
        self._resumption = resumption
        self._known = known
        self._starts_again = starts_again
        self._agreement = Agreement(resumption, known, options.whole)
        self._visible = visible_directories(options, held.agent.directory)
        self._files: dict[Path, RunFiles] = {}
        self.job: Job | None = None  # if there are several hosts, once they have met

    def run(self) -> Start:
        """Restore the run's files and its inputs. Raises StopRequestedError if a preemption notice comes first.

        A single host downloads both at once. The hosts of a job must meet before they can choose the same inputs.
        """
        options = self._options
        held = self._held
        search_data_directory(held.agent.directory)
        for folder in options.folders:
            make_private_directory(folder, held.agent.directory, self._visible)
            if warning := note_run(folder, held.agent.directory, [each.resolve() for each in self._visible]):
                say(f"warning: {warning}")
            self._files[folder] = RunFiles(folder, options, held.agent, self._known.deleted_ms)
            self._files[folder].refuse_other_runs()
        with held.watches.ending_on_error():
            if options.launch.hosts == 1:
                with prefetching(self._resumption, self._known):
                    lease = held.ownership.acquire(options.name, options)
                remove_stale_markers(options.folder)
                held.inputs.begin(options, lease.token, self._starts_again)
                start = self._prepare_as_only_writer()
            else:
                start = self._prepare_with_other_hosts()
                assert self.job is not None, "the hosts have met"
                run_lease = held.ownership.lease_named(options.name)
                token = run_lease.token if run_lease else ""
                held.inputs.begin(options, token, self._starts_again, self.job.id)
            held.inputs.finish(held.stop_request)
        return start

    def observe(self, start: Start, is_first_host: bool = True) -> Observer:
        """Create the observer, which chooses the command's checkpoint.

        That opens the checkpoints, so it must precede the agent's observation of which ones the command reads.
        """
        observer = Observer(self._options, is_first_host, say, self._held.events)
        self._held.observer = observer
        with self._held.watches.ending_on_error():
            observer.choose(start.saves, self._held.agent.ask)
        return observer

    def _prepare_as_only_writer(self) -> Start:
        """Take the run's lease, restore all its directories, and only then watch them.

        An earlier watch would store a half-restored directory as the newest snapshot.
        """
        options = self._options
        self._held.locks.acquire(options.folders)
        if self._acquire_run().notice is not None:
            raise StopRequestedError
        self._held.watches.end_leftovers(options)
        start = self._agreement.restore_alone()
        other_names = options.other_watch_names()
        continued = {}
        for folder, name in other_names.items():
            resumption = replace(self._resumption, name=name, folder=folder)
            continued[folder] = resumption.restore(self._known.absent_nodes, self._known.was_written_here)
            if not continued[folder]:
                warn_of_former_name(resumption, options.name, other_names.values())
        self._tidy()
        self._watch(options.folder, options.name, start.continued)
        for folder, name in other_names.items():
            self._watch(folder, name, continued[folder])
        return start

    def _acquire_run(self) -> Lease:
        """Take the run's lease. A training that starts over leaves the multi-host saves, which no snapshot has."""
        options = self._options
        lease = self._held.ownership.acquire(options.name, options)
        if is_finished_result(self._resumption, lease.protections):  # only a lease's holder learns of these
            require_same_command(options, self._held.agent, self._resumption)
        if options.fresh and not self._resumption.exists():
            self._held.agent.ask("run_fresh", run=lease.run, token=lease.token)
        return lease

    def _prepare_with_other_hosts(self) -> Start:
        """Meet the other hosts and restore with them. If one leaves before the start, meet again.

        All ranks must resume from one step, so no host can choose its checkpoint alone. A host that replaces another
        may have other checkpoints, so the choice is then made again.
        """
        seat = self._acquire_seat()
        rendezvous = Rendezvous(self._held.agent.directory, self._options.launch, seat, say)
        self._held.rendezvous = rendezvous
        while True:
            with suppress(RegroupError):
                start = self._meet_and_restore(rendezvous, seat)
                with self._held.supervisor.signals_blocked():
                    rendezvous.start()
                return start

    def _acquire_seat(self) -> Lease:
        """Take this host's own lease. It is named by the host's number, or by its node and directory if it has none.

        This lease is the host's seat: the other hosts find it, and read the host's notes, through its record.
        """
        options = self._options
        here = self._held.agent.ask("share_host")
        if options.launch.host is None:
            seat = sha256(os.fsencode(f"{here['node']} {options.folder}")).hexdigest()[:16]
        else:
            seat = str(options.launch.host)
        return self._held.ownership.acquire(f"{options.name}{runs.SEAT}{seat}", options)

    def _meet_and_restore(self, rendezvous: Rendezvous, seat: Lease) -> Start:
        """Wait for all hosts, and restore. If they share one directory, only the first restores and watches it.

        Several restores of one directory would move each other's files aside. The other hosts wait, so that no trainer
        reads it half restored.
        """
        options = self._options
        self._held.watches.end_leftovers(options)
        # The hosts share the directory if the first one can see the others' marker files in it.
        with usage_errors(writing=options.folder), host_marker(options.folder, seat.token):
            job = rendezvous.gather(options.hosts_seconds)
            is_shared = all_hosts_share(options.folder, rendezvous, job)
        self.job = job
        if not is_shared:
            return self._prepare_own_directory(rendezvous, job)
        start = self._prepare_as_only_writer() if job.host == 0 else Start()
        rendezvous.await_all_ready(job.id)
        return start

    def _prepare_own_directory(self, rendezvous: Rendezvous, job: Job) -> Start:
        """Restore this host's directory to the step that all hosts agree on, and watch it as a part of the job.

        This is for hosts without a shared disk. Each has only its share of a save, so the agent needs the job's
        description to tell when all shares make a whole one.
        """
        options = self._options
        self._held.locks.acquire(options.folders)
        if job.host == 0:
            self._acquire_run()
        start = self._agreement.restore_together(rendezvous, job)
        self._tidy()
        self.observe(start, is_first_host=job.host == 0)
        job_terms = asdict(job) | {"resumes": start.checkpoint, "again": self._starts_again}
        name = watch_name(options.name, job.host)
        self._watch(options.folder, name, start.continued, job=job_terms, series=options.name)
        say(f"this is host {job.host} of {job.hosts}")
        return start

    def _tidy(self) -> None:
        """Move spore's own files out of the restored directories."""
        for folder in self._options.folders:
            with usage_errors(writing=folder):
                tidy_run_directory(folder, self._held.agent.directory, self._visible, say)

    def _watch(self, folder: Path, name: str, continued: bool, **job_terms: object) -> None:
        """Begin a watch under the run's lease if this host has it, and otherwise under its seat."""
        watches = self._held.watches
        lease = self._held.ownership.leases[-1]
        watches.announce(folder, name, lease, self._options, self._starts_again)
        self._held.cleanup.enter_context(self._files[folder].recording(name))
        watches.begin(folder, name, self._options.keep_last, continued, **job_terms)


def warn_of_former_name(further: Resumption, run: str, names_in_use: Collection[str]) -> None:
    """Warn if a further directory was not restored, but has snapshots under a name that it had with other `--dir`."""
    for name in possible_watch_names(run, further.folder):
        if name not in names_in_use and replace(further, name=name).exists():
            restore = shell.command("spore", "restore", name, str(further.folder))
            further.say(f"warning: {further.folder} is not restored, because --dir has changed; `{restore}` fetches it")
            return
