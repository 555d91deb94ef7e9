"""One attempt at a run: from finding the agent to the exit code. `_Attempt._continue_run` has the steps."""

import math
import os
import shutil
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from node.base.ipc import runs
from node.base.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError
from node.commands.restore.progress import RestoreProgress
from node.commands.workflows.errors import usage_errors
from node.objectstore.locations import directory_in
from node.objectstore.volumes import Durability
from node.run import EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND, EXIT_PREEMPTED, EXIT_UNSAFE
from node.run.agent.bucket_directory import prepare_directory
from node.run.checkpoint.resume_arguments import require_clear_place
from node.run.command.execution import Execution
from node.run.command.observer import Observer
from node.run.command.supervisor import Ending, StoppedEarly
from node.run.conclusion import outcome
from node.run.conclusion.flush import Flush
from node.run.conclusion.mount_upload import await_upload
from node.run.conclusion.results import SUCCESS, Results
from node.run.hosts.launcher import ALONE
from node.run.hosts.rendezvous import StopRequestedError
from node.run.messages import say
from node.run.options import Options
from node.run.preparation import Preparation
from node.run.progress import UploadProgress, showing
from node.run.resources import Resources
from node.run.restoring.finished import why_not_skipped
from node.run.restoring.resume import KnownRun, Resumption
from node.run.restoring.training import require_same_command, with_training
from node.run.writer import directories
from protocol import shell
from protocol.errors import NO_REASON, Code, Reason, SporeError, code_of
from protocol.names import OWN_FOLDER


def run_command(options: Options) -> int:
    """Make one attempt, release all that it holds however it ends, and return the exit code. Raises CommandError.

    A launcher may start one `spore run` per rank. Only the host's first one restores and flushes, because they share
    the directory.
    """
    _check_options(options)
    held = Resources(options)
    attempt = _Attempt(options, held)
    exit_code = EXIT_NOT_ACHIEVED
    try:
        is_first_rank = options.launch.wrapper == 0
        exit_code = attempt.run() if is_first_rank else Execution(options, held).run_as_other_rank()
    except StoppedEarly as stop:
        if attempt.outcome is outcome.UNSAFE:
            exit_code = EXIT_UNSAFE
            message = f"{options.name} was stopped, and is still not safe; keep this disk"
            raise CommandError(message, exit_code) from stop
        held.watches.end()
        say(f"{signal.Signals(stop.number).name} came before the command had started; run the same line again")
        is_ctrl_c = stop.number == signal.SIGINT and sys.stdin.isatty()
        exit_code = 128 + stop.number if is_ctrl_c else EXIT_PREEMPTED
    except CommandError as error:
        exit_code = error.exit_code
        raise
    except SporeError as error:
        raise CommandError(str(error), code=error.code) from error
    finally:
        held.close(attempt.outcome, exit_code)
    if attempt.outcome is not outcome.ABORTED and (why := attempt.await_mount()):  # `close` has written the lease
        say(f"warning: another machine may not learn that the run is {attempt.outcome.state}: {why}")
    return exit_code


def _check_options(options: Options) -> None:
    """Raise CommandError for mistakes that would otherwise show only after a long restore, or after a preemption."""
    runs.require_run_name(options.name)
    program = options.command[0]
    is_path = os.sep in program
    may_come_with_an_input = is_path and bool(options.inputs)
    if not may_come_with_an_input and shutil.which(program) is None:
        code = EXIT_CANNOT_EXECUTE if is_path and os.path.exists(program) else EXIT_NOT_FOUND
        raise CommandError(f"{program} is not an executable program; check its path", code, code=Code.PROGRAM_FAILED)
    if options.launch.hosts > 1:
        _check_for_several_hosts(options)
    if options.fresh and any(map(Path.cwd().is_relative_to, options.folders)):
        message = "--fresh empties --dir, which has the working directory; move the saves away, and choose a new --name"
        raise CommandError(message, EXIT_USAGE)
    require_clear_place(options.command, options.resume.arguments)
    options.other_watch_names()  # raises if two directories would get the same name


def _check_for_several_hosts(options: Options) -> None:
    if options.to is not None:
        message = f"--to keeps the run of one host, but {options.launch.source} states {options.launch.hosts}"
        raise CommandError(f"{message}; join the hosts to a cluster that has a bucket, or {ALONE}", EXIT_USAGE)
    if not options.mkdir:
        message = "--no-mkdir needs a run on one host; make --dir a parent directory of the command's outputs"
        raise CommandError(message, EXIT_USAGE)
    if options.unprotected:
        message = f"a run on several hosts protects only its last --dir, and not {options.unprotected[0]}"
        remedy = f"pass one directory that contains all outputs, or only {options.folder} to continue an earlier run"
        raise CommandError(f"{message}; {remedy}", EXIT_USAGE)


class _Attempt:
    """The sequence on a host's first rank. `outcome` is what the leases would record if the attempt ended now."""

    def __init__(self, options: Options, held: Resources) -> None:
        self.outcome = outcome.ABORTED
        self._options = options
        self._held = held
        self._durability = Durability.REMOTE
        self._progress = RestoreProgress(options.wait_seconds, say)
        self._seconds_left: Callable[[], float] = lambda: math.inf  # until a preemption

    def run(self) -> int:
        """Restore the run, execute its command, flush its files, and return the exit code.

        This node may hear of the last attempt's end only when it claims the lease, which is then refused. That attempt
        may have saved or finished, so all is decided again.
        """
        self._set_up()
        given = self._options
        known = self._resumption().await_records()
        try:
            return self._continue_run(known)
        except CommandError as error:
            if error.code is not Code.CONFLICT or known.state != runs.RUNNING or self._held.ownership.leases:
                raise
            self._options = given
            known = self._resumption().await_records()
            if known.state == runs.RUNNING:
                raise
        return self._continue_run(known)

    def _continue_run(self, known: KnownRun) -> int:
        """Start the command unless the run has finished before, or this machine is about to be preempted."""
        held = self._held
        self._use_stored_main_directory()
        has_finished = self._has_finished(known)
        options = self._options = with_training(self._options, held.agent, self._resumption(), has_finished)
        resumption = self._resumption()  # of that training
        results = Results(options, held)
        if has_finished and not (options.again or options.fresh):
            why = why_not_skipped(options, held.agent, resumption, known.was_written_here)
            if not why:
                for folder, name in {options.folder: options.name, **options.other_watch_names()}.items():
                    self._add_place(folder, name)
                self._report_finished_before()
                results.forget()
                return 0
            say(f"an earlier attempt of {options.name} succeeded, but {why}; running the command")
        self._warn_of_unprotected()
        starts_again = has_finished or options.fresh
        awaits_upload = not starts_again and results.awaits_upload(known.state, resumption.snapshots())
        lacks_only_upload = awaits_upload and results.has_succeeded
        if lacks_only_upload:
            self.outcome = outcome.UNSAFE
            say(f"the command of {options.name} has succeeded in this directory; finishing its upload")
        elif awaits_upload and not options.again:
            say(f"another command of {options.name} has succeeded in this directory, and is not safe yet")
            held.agent.keep_uploading()
            require_same_command(options, held.agent, resumption)

        preparation = Preparation(options, held, resumption, known, starts_again)
        try:
            with showing(f"restoring {options.name}", self._progress.position):
                start = preparation.run()
        except StopRequestedError:
            start = None
        held.ownership.require_not_taken_over(options.folder)
        stop = held.stop_request()
        if stop is not None or start is None:
            return self._end_before_start(stop.why if stop else "there was a preemption notice")

        observer = held.observer or preparation.observe(start)
        if lacks_only_upload:
            observer.start()
            return self._conclude(SUCCESS, observer, results)
        with held.watches.ending_on_error():
            observer.selector.require_usable()
        host = preparation.job.host if preparation.job else 0
        results.begin(host)
        # --again may stay in a job's line, but it concerns only the attempt that restarts a finished run.
        ending = Execution(replace(options, again=has_finished), held).run(observer, start, host)
        return self._conclude(ending, observer, results)

    def await_mount(self) -> Reason:
        """If `--to` is on a mount that caches writes, wait for their upload. Returns NO_REASON, or why it failed."""
        root = directory_in(self._options.to)
        if root is None or self._durability is not Durability.CACHED:
            return NO_REASON
        try:
            with self._held.supervisor.interruptible():
                return await_upload(root, self._options.flush_seconds, self._seconds_left)
        except KeyboardInterrupt:
            return Reason(Code.CANCELLED, "the wait for the mount's upload was interrupted")

    # --- before the restore ---

    def _set_up(self) -> None:
        """Create the directories, wait for this host's other ranks, and connect to the agent.

        The ranks gather first, because only this one restores the directory, and it must be able to tell the others
        when to start and to stop. A missing rank then fails the attempt before any lease is taken.
        """
        options = self._options
        held = self._held
        with usage_errors(writing=options.events):
            held.events.create()
        self._create_directories()
        if options.launch.doubt:  # the job may have more hosts than could be detected
            say(f"warning: {options.launch.doubt}")
        held.other_ranks.gather(options.hosts_seconds)
        self._durability = prepare_directory(options)
        held.agent.connect(options)
        if options.to is None:  # the token may be for a second node
            self._options = replace(options, data=held.agent.directory)
        self._require_outside_root()
        # With `--to`, read the earlier attempts' records from the bucket, or an existing run would look new.
        held.agent.adopt_from_bucket(options)

    def _require_outside_root(self) -> None:
        """The agent would refuse to watch a directory in its root, but only after the run has left files beside it."""
        for folder in map(Path.resolve, self._options.folders):
            if any(os.path.exists(each / OWN_FOLDER / "store") for each in (folder, *folder.parents)):
                root = self._held.agent.ask("status")["store"].get("root")
                if root and folder.is_relative_to(os.path.realpath(root)):
                    message = f"{folder} is inside {root}, where spore writes; give --dir a directory outside it"
                    raise CommandError(message, EXIT_USAGE)

    def _create_directories(self) -> None:
        """Create the run's directories. Only a single host locks them now, because several hosts may share one.

        The lock keeps a second `spore run` out, which would resume from this run's checkpoints. Several hosts lock
        later, once they know who restores.
        """
        options = self._options
        for folder in options.folders:
            with usage_errors(writing=folder):
                folder.mkdir(parents=True, exist_ok=True)
        if options.launch.hosts == 1:
            self._held.locks.acquire(options.folders)

    def _resumption(self) -> Resumption:
        """Return the object that queries and restores the run's main directory."""
        options = self._options
        return Resumption(
            self._held.agent.directory,
            options.name,
            options.folder,
            options.wait_seconds,
            options.force,
            say,
            options.resume.globs,
            options.line.training,
            options.own_paths,
            self._progress,
        )

    def _use_stored_main_directory(self) -> None:
        """With several `--dir`, make the one that the run's snapshots came from the main directory.

        Otherwise a different order of the options would restore one directory's files into another.
        """
        options = self._options
        resumption = self._resumption()
        snapshots = resumption.snapshots() if len(options.given) > 1 else []
        if not snapshots:
            return
        has_others = any(replace(resumption, name=name).exists() for name in options.other_watch_names().values())
        main = directories.main_of_known_run(options.given, snapshots[0]["path"], has_others)
        if main == options.folder:
            return
        self._options = replace(options, folder=main)
        self._held.supervisor.folders = self._options.folders
        self._create_directories()
        self._held.agent.adopt_from_bucket(self._options)

    def _has_finished(self, known: KnownRun) -> bool:
        """Whether the last attempt completed the run. With `--to`, the lease in the bucket decides."""
        bucket = self._held.agent.bucket
        if bucket is None or bucket.state == runs.UNSAFE:
            # After an unsafe end, the private node may have completed the upload and backed up its own lease.
            return known.state == runs.FINISHED
        return bucket.state == runs.FINISHED

    def _report_finished_before(self) -> None:
        """Tell the user why the command is not run, and how to get the files or to run it anyway."""
        options = self._options
        if why := self.await_mount():
            raise CommandError(f"{options.name} has finished, but is not safe: {why}", EXIT_UNSAFE, code=why.code)
        source = ("--to", options.to) if options.to else ()
        fetch = shell.command("spore", "restore", options.name, *source)
        say(f"{options.name} has finished; `{fetch}` fetches its files, and --again runs the command again")

    def _warn_of_unprotected(self) -> None:
        """Warn of each `--dir` that this run cannot store, and say what to change.

        The user would otherwise learn only after a preemption that its files are gone.
        """
        options = self._options
        why = f"{options.name} began with only {options.folder} inside it; choose another --name to protect both"
        for folder in options.unprotected:
            say(f"warning: {folder} is not protected, because {why}")
            self._add_place(folder)

    def _add_place(self, folder: Path, name: str = "") -> None:
        """Have `spore safe` walk a directory that this attempt does not watch, and compare it with a stream."""
        with suppress(CommandError):  # the agent may be unable to read the directory
            answer = self._held.agent.ask("place", path=str(folder), name=name)
            if "warning" in answer:
                say(f"warning: {answer['warning']}")

    def _end_before_start(self, why: str) -> int:
        """End the attempt as preempted, because a request to stop came during the restore. Nothing needs a flush."""
        if self.outcome is outcome.UNSAFE:
            raise CommandError(f"{why}, and {self._options.name} is still not safe; keep this disk", EXIT_UNSAFE)
        self._held.watches.end()
        self.outcome = outcome.PREEMPTED
        say(f"{why}, so the command was not started; run the same line on another machine")
        return self.outcome.exit_code

    # --- after the command ---

    def _conclude(self, ending: Ending, observer: Observer, results: Results) -> int:
        """Flush the directories, decide the outcome, and return the exit code.

        If the flush fails, this raises CommandError and leaves the watches, so that the agent goes on uploading.
        """
        options = self._options
        held = self._held
        held.ownership.require_not_taken_over(options.folder)
        self.outcome = outcome.UNSAFE  # until the flush has succeeded
        results.end(ending)
        deleted = self._deliberately_deleted(ending, observer)
        left_out: list[str] = []
        why_unsafe = self._flush(ending, deleted, left_out, results) or self.await_mount()
        observer.finish()  # after the flush, which may have a deadline
        if observer.stop is not None:  # the agent has refused this attempt's files
            held.watches.end()
            self.outcome = outcome.DID_NOT_RESUME
            raise CommandError(f"{options.name} failed, because its command did not resume", code=Code.PROGRAM_FAILED)
        if why_unsafe:
            held.agent.keep_uploading()
            message = f"the command exited with {ending.code}, but {options.name} is not safe: {why_unsafe}"
            check = "spore safe" if options.to else "spore risk"
            remedy = f"keep this disk, and see `{check}`; the same line here continues the upload"
            raise CommandError(f"{message}; {remedy}", EXIT_UNSAFE, code=why_unsafe.code)
        held.watches.end()
        if held.watches.names:
            results.forget()
        self.outcome = outcome.outcome_after_flush(ending)
        has_watch = bool(held.watches.names)
        state = self.outcome.state
        message = outcome.closing_message(
            options, state, observer.coverage, deleted, has_watch, left_out, self._durability, results.outside
        )
        say(message + observer.report.closing_remark)
        return self.outcome.exit_code

    def _deliberately_deleted(self, ending: Ending, observer: Observer) -> list[Path]:
        """Return the deleted directories that need no flush. Some trainers delete their directory after a success.

        After any other ending the next attempt needs the files that they had, so their loss must fail the flush.
        """
        if not ending.succeeded and observer.coverage.has_had_files:
            return []
        return self._held.locks.deleted()

    def _flush(self, ending: Ending, deleted: list[Path], left_out: list[str], results: Results) -> Reason:
        """Wait until the watched directories are durable. Returns NO_REASON, or why the run is not safe.

        Ctrl-C and a failure of the agent are reasons too, because the files may then have too few copies.
        """
        held = self._held
        watches = {folder: name for folder, name in held.watches.names.items() if folder not in deleted}
        if not held.watches.names:
            return NO_REASON
        lease = held.ownership.leases[0]
        has_other_hosts = held.rendezvous is not None
        flush = Flush(ending, lease, self._options.flush_seconds, has_other_hosts, held.agent, say, left_out)
        self._seconds_left = flush.notice_seconds_left
        try:
            with held.supervisor.interruptible():
                if lease.notice is None:  # after a notice, the agent stops on purpose
                    held.agent.ensure_running()
                with showing(f"storing {self._options.name}", UploadProgress(held.agent.directory)):
                    return results.store(flush, watches)
        except KeyboardInterrupt:
            return Reason(Code.CANCELLED, "the flush was interrupted")
        except (CommandError, TimeoutError) as error:
            return Reason(code_of(error), str(error) or "the agent does not answer")
