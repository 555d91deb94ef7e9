"""Stores all results of an attempt: its directories, and then the saves that its command wrote outside them.

Those saves are linked into a private directory, which is watched like a further `--dir` until it is durable. Its name
is the attempt's own, so that no attempt replaces the saves of another. No attempt restores it.
"""

import os
import secrets
import shutil
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from node.base.files.exclusions import included_below
from node.base.host.daemon_calls import start_call
from node.base.ipc import runs
from node.base.ipc.errors import CommandError
from node.commands.restore.attempt_label import AttemptLabel
from node.run import EXIT_UNSAFE
from node.run.command.outside import Changes, saves_among
from node.run.command.supervisor import Ending, StoppedEarly
from node.run.conclusion.flush import RELEASE_SECONDS, SECONDS_MIN, Flush
from node.run.messages import say
from node.run.options import Options
from node.run.resources import Resources
from node.saves.conclusions import Unconcluded
from node.saves.private_directory import private_directory
from protocol.errors import NO_REASON, Code, Reason, SporeError, code_of
from protocol.streams.summary import command_of
from storage import presence
from storage.snapshots.entries import ASIDE

SUCCESS = Ending(0, preempted=False, interrupted=False)
UNENDED = (runs.UNSAFE, runs.INTERRUPTED, runs.RUNNING)  # a bucket that was down still has the last of these
LATE = "its search did not end in time; list large directories in .sporeignore"


class Results:
    """The results of one host. Create it before the restore, and call `begin`, `end`, `store` and `forget` in order."""

    def __init__(self, options: Options, held: Resources) -> None:
        self.outside: list[Path] = []  # the files of those saves, relative to the working directory if they are in it
        self._host = options.launch.host or 0
        self._options = options
        self._held = held
        self._data = held.agent.directory
        self._project = Path.cwd()
        self._line = f"{options.name} {command_of(options.command)}"
        self._record = Unconcluded.read(options.folder, self._data)
        own_line = f"{options.name} " if options.same_run else self._line
        self.has_succeeded = self._record.succeeded.startswith(own_line)  # this very command, in an earlier attempt
        self._restored_mtimes_ns: set[int] = set()
        self._linked_mtimes_ns: dict[Path, int] = {}
        self._found: dict[Path, bool] = {}  # by the search so far, each with whether its save is whole
        self._search: Future[dict[Path, bool]]  # `end` starts it

    def awaits_upload(self, state: str, snapshots: Sequence[Mapping[str, Any]]) -> bool:
        """Whether a command of the run has succeeded in this directory, and no attempt has continued the run since.

        The hosts of a job must decide alike, so they always run their commands.
        """
        options = self._options
        bucket = self._held.agent.bucket
        label = AttemptLabel.read(options.folder, self._data, options.name)
        is_last = all(row["watch"] == label.watch or row["generation"] <= label.generation for row in snapshots[:1])
        is_unended = (bucket.state if bucket else state) in UNENDED
        has_any_succeeded = self._record.succeeded.startswith(f"{options.name} ")  # also another command
        return has_any_succeeded and is_last and is_unended and options.launch.hosts == 1

    def begin(self, host: int) -> None:
        """Note that the command starts next. The search also covers an earlier attempt that did not search."""
        self._host = host
        for folder in self._options.folders:
            for _, entry in included_below(str(folder)):
                with suppress(OSError):
                    self._restored_mtimes_ns.add(entry.stat(follow_symlinks=False).st_mtime_ns)
        self._write(succeeded="", unwatched_ns=self._record.unwatched_ns or time.time_ns())

    def end(self, ending: Ending) -> None:
        """Record that the command has ended, and search for its saves in a thread, because a mount may hang."""
        self._write(succeeded=self._line if ending.succeeded else "", blocks_verdict=True)
        with self._held.supervisor.signals_blocked():
            self._search = start_call("search", self._find_saves)

    def store(self, flush: Flush, watches: Mapping[Path, str]) -> Reason:
        """Flush the run's directories, and then the saves outside them. Returns why the attempt is not safe.

        If the directories are not safe, the agent still gets those saves, so that it can finish the upload by itself.
        """
        why = flush.run(watches)
        if why.code is Code.CONFLICT:  # another writer has the run, or the command has started over
            self._write(succeeded="")
            return why
        try:
            saves = self._await_search(flush)
            self._link(saves, flush)
            why_outside = self._store_links(replace(flush, patience_seconds=0.0) if why else flush)
            if not self._search.done() or self._search.result() != saves:
                raise TimeoutError(LATE)
        except (OSError, SporeError) as error:
            return why or Reason(code_of(error), f"the saves in {self._project} cannot be stored: {error}")
        self._write(unwatched_ns=0, blocks_verdict=False)
        return why or why_outside

    def forget(self) -> None:
        """Delete the links and the record of a run that is safe or has finished. Raises CommandError.

        A job's first host finishes the run without waiting for the others, so one of them may have results left.
        """
        if self.has_succeeded and self._options.launch.hosts > 1 and not self._held.ownership.leases:
            self._store_leftovers()
        self._unwatch_links()
        shutil.rmtree(self._links, ignore_errors=True)
        Unconcluded().write(self._options.folder, self._data)

    def _store_leftovers(self) -> None:
        """Finish this host's upload under a seat of its own. Raises CommandError."""
        options = self._options
        held = self._held
        say("finishing the upload of this host")
        try:
            lease = held.ownership.acquire(f"{options.name}{runs.SEAT}{secrets.token_hex(8)}", options)
            for row in held.agent.ask("watches", only="running"):
                if row["watched"] and row["path"] == str(options.folder):
                    held.watches.names[options.folder] = row["name"]
            self.end(SUCCESS)
            why = self.store(Flush(SUCCESS, lease, options.flush_seconds, True, held.agent, say), held.watches.names)
        except (CommandError, TimeoutError, StoppedEarly) as error:
            why = Reason(code_of(error), f"its upload was interrupted: {error}")
        if why:
            raise CommandError(f"this host is not safe: {why}; keep this disk", EXIT_UNSAFE, code=why.code)
        held.watches.end()

    def _unwatch_links(self) -> None:
        """End the watch that an attempt has left because it was not safe."""
        with suppress(CommandError, TimeoutError):
            self._held.agent.ask("unwatch", name=str(self._links))

    def _write(self, **changes: Any) -> None:
        self._record = replace(self._record, **changes)
        if self._held.watches.names:  # else another host watches the directory
            self._record.write(self._options.folder, self._data)

    def _find_saves(self) -> dict[Path, bool]:
        """Runs in a thread. The run's own directories are searched too, for symlinks that lead out of them."""
        options = self._options
        changes = Changes(self._record.unwatched_ns or time.time_ns(), self._restored_mtimes_ns)
        changed = changes.below([self._project, *options.given], options.own_paths)
        outside = (each for each in changed if not any(map(Path(*each).resolve().is_relative_to, options.folders)))
        for file, is_whole in saves_among(outside, self._data, options.resume.globs):
            self._found[file] = is_whole
        return self._found

    def _await_search(self, flush: Flush) -> dict[Path, bool]:
        """Return the saves that the search finds in time. Only a preemption limits that time.

        Once there is a save, half of the notice is left for its upload.
        """
        began = time.monotonic()
        while wait([self._search], SECONDS_MIN).not_done:
            waited_seconds = time.monotonic() - began
            is_overdue = flush.ending.preempted and waited_seconds > flush.patience_seconds
            upload_seconds = waited_seconds if self._found else 0.0
            if is_overdue or flush.notice_seconds_left() < RELEASE_SECONDS + upload_seconds:
                break
        return self._found.copy()

    @property
    def _links(self) -> Path:
        """The directory of the links. It should be on the working directory's file system, and not the agent's."""
        private = private_directory(self._options.folder, self._data)
        name = f"outside-{self._options.name}-{self._host}"
        with suppress(OSError):
            is_near = private.stat().st_dev == self._project.stat().st_dev
            is_usable = is_near and not private.is_relative_to(self._data.resolve())
            if not is_usable and os.access(self._project, os.W_OK):
                return self._project / ASIDE / name
        return private / name

    def _link(self, saves: Mapping[Path, bool], flush: Flush) -> None:
        """Link or copy the saves, beside those of earlier attempts that are not safe yet. Raises OSError."""
        links = self._links
        for file, is_whole in saves.items():
            base = self._project if file.is_relative_to(self._project) else Path("/")
            path = file.relative_to(base)
            if not (is_whole or flush.ending.succeeded):
                flush.left_out.append(str(file))
                continue
            with suppress(FileNotFoundError):  # a neighbouring job has deleted its save
                for folder in reversed(path.parents):  # a copy is no more readable than its original
                    (links / folder).mkdir((base / folder).stat().st_mode | 0o700, parents=True, exist_ok=True)
                (links / path).unlink(missing_ok=True)
                try:
                    os.link(file.resolve(), links / path)
                except OSError:
                    shutil.copy2(file, links / path)
                self._linked_mtimes_ns[links / path] = (links / path).stat().st_mtime_ns
                self.outside.append(path)

    def _drop_rewritten_links(self) -> None:
        """Leave out the files that have changed since the command's end. Their writer could delay the flush forever."""
        for link, mtime_ns in self._linked_mtimes_ns.items():
            with suppress(FileNotFoundError):
                if link.stat().st_mtime_ns != mtime_ns:
                    link.unlink()

    def _store_links(self, flush: Flush) -> Reason:
        """Watch and flush the links, if there are any. Their saves were judged in place, so they are stored as is."""
        held = self._held
        links = self._links
        if not presence.exists(links):
            return NO_REASON
        lease = held.ownership.leases[-1]
        name = f"{self._options.name}{runs.OUTSIDE}{lease.token}"
        if held.agent.bucket is not None:
            held.agent.bucket.add_watch(name)
        self._unwatch_links()
        held.watches.announce(links, name, lease, self._options, starts_again=False)
        held.watches.begin(links, name, self._options.keep_last, continued=False)
        return replace(flush, ending=SUCCESS, before_retry=self._drop_rewritten_links).run({links: name})
