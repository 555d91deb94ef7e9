"""Refuses a directory that has another run's saves, and records this run's saves for the same check by later runs.

A script would resume from such files, and report the other run's model as its result. They are not moved, because the
agent may still be uploading them, and because the command may need one that only resembles a save.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from node.base.files.exclusions import included_below
from node.base.files.paths import with_parents
from node.base.host.daemon_calls import finishes_within
from node.base.ipc.errors import CommandError
from node.commands.restore.attempt_label import LAST_WRITE_NS
from node.run.agent.agent_link import AgentLink
from node.run.options import Options
from node.saves.attempts import last_attempt
from node.saves.checkpoint_globs import matches
from node.saves.names import is_log_in_checkpoint, may_be_save, mentions_data, mentions_state
from node.saves.provenance import FINGERPRINTS_MAX, NO_END_NS, Provenance, fingerprint
from node.saves.save_names import is_report
from protocol import shell
from protocol.errors import Code
from protocol.runs.local_files import SETTINGS_ENDINGS, SOURCE_ENDINGS

# No program resumes from these. Any other file may be a save in an unknown format.
STATELESS_ENDINGS = (*SOURCE_ENDINGS, *SETTINGS_ENDINGS, ".md", ".html", ".pdf", ".png", ".jpg", ".svg", ".gif", ".mp4")
STATELESS_NAMES = (".spore", ".git")  # prefixes
TRACKER_FOLDERS = frozenset(("wandb", "mlruns"))  # runs share these, each with a subdirectory of its own
NESTING_MAX = 4  # levels below --dir at which another run's directory is looked for; a dataset has many directories
LISTING_SECONDS = 5.0  # a hung mount must not delay the attempt's end for longer

Files = dict[str, os.stat_result]


class RunFiles:
    """Tells apart the files of this run, of other runs and of the user in one `--dir`. Create it before the restore."""

    def __init__(self, folder: Path, options: Options, agent: AgentLink, deleted_ms: int) -> None:
        self._deleted_ms = deleted_ms
        self._folder = folder
        self._options = options
        self._agent = agent
        self._found = self._possible_saves()
        self._record = self._record_of(folder)

    def refuse_other_runs(self) -> None:
        """Raise CommandError if a file is another run's. A deleted run with this name is another run too."""
        records = self._overlapping_records()
        for top, record in records.items():
            known_until_ms = record.deleted_ms or record.recorded_ns // 10**6  # a record of 0.4.0 has no deletions
            is_own = record.run == self._options.name and known_until_ms >= self._deleted_ms
            if is_own or record.is_released:
                continue
            later = {each: other for each, other in records.items() if other.recorded_ns > record.recorded_ns}
            # A later attempt has passed this check, and a later restore of that run is a deliberate fork.
            accepted = [each for each, other in later.items() if not other.is_released or other.run == record.run]
            for path, status in self._found.items():
                file = self._folder / path
                is_concerned = file.is_relative_to(top) and not any(map(file.is_relative_to, accepted))
                if is_concerned and record.claims(str(file.relative_to(top)), status):
                    raise self._refusal(path, top, record)

    @contextmanager
    def recording(self, watch: str) -> Iterator[None]:
        """Record the restored files as this run's, and at the end also those that the command has written.

        Enter this after the attempt's own record has begun, which has the time of its start.
        """
        attempt = last_attempt(self._agent.directory, watch, self._folder)
        record = Provenance(self._options.name, watch, deleted_ms=self._deleted_ms)
        began_ns = attempt.began_ns if attempt else record.recorded_ns
        self._write(replace(record, began_ns=began_ns, ended_ns=NO_END_NS))
        try:
            yield
        finally:
            finishes_within(LISTING_SECONDS, "provenance", self._write, record)

    def _write(self, record: Provenance) -> None:
        """Store a record with the run's present files. The user's files stay the user's until they change."""
        fingerprints: list[str] = []
        for path, status in self._possible_saves().items():
            if len(fingerprints) == FINGERPRINTS_MAX:
                break
            current = fingerprint(path, status)
            is_new = path not in self._found or fingerprint(path, self._found[path]) != current
            if is_new or self._was_own(path, status):
                fingerprints.append(current)
        replace(record, fingerprints=fingerprints).write(self._folder, self._agent.directory)

    def _was_own(self, path: str, status: os.stat_result) -> bool:
        """Whether a file came from an earlier attempt, or from a restore of this very run."""
        record = self._record
        if record is None or record.run != self._options.name:
            return False
        return record.is_released or record.claims(path, status)

    def _possible_saves(self) -> Files:
        """List the files that a program may resume from: first those named like a save, and then the largest."""
        files = {}
        for path, entry in included_below(str(self._folder)):
            with suppress(OSError):
                if entry.is_file(follow_symlinks=False) and self._may_be_state(path):
                    files[path] = entry.stat(follow_symlinks=False)
        ranked = sorted(files, key=lambda path: (not may_be_save(path), -files[path].st_size, path))
        return {path: files[path] for path in ranked if files[path].st_size}

    def _may_be_state(self, path: str) -> bool:
        *parents, name = path.split("/")
        if may_be_save(path) or matches(self._options.resume.globs, path):
            return True
        if name.endswith(STATELESS_ENDINGS) or name.startswith(STATELESS_NAMES) or is_log_in_checkpoint(name):
            return False
        if (is_report(name) or mentions_data(name)) and not any(map(mentions_state, (*parents, name))):
            return False  # results, which the command writes again
        return TRACKER_FOLDERS.isdisjoint((self._folder.name, *parents))

    def _overlapping_records(self) -> dict[Path, Provenance]:
        """Return the records of this directory, of its parents, and of its subdirectories that have possible saves."""
        inner: set[str] = set()
        for parent in set(map(os.path.dirname, self._found)):
            inner.update(with_parents(parent)[:NESTING_MAX])
        others = [*self._folder.parents, *(self._folder / path for path in sorted(inner))]
        records = {folder: self._record_of(folder) for folder in others}
        records[self._folder] = self._record
        return {folder: record for folder, record in records.items() if record is not None}

    def _record_of(self, folder: Path) -> Provenance | None:
        """Read a directory's record. If its attempt was killed, this node may know when that happened."""
        record = Provenance.read(folder, self._agent.directory)
        if record is None or record.ended_ns != NO_END_NS:
            return record
        attempt = last_attempt(self._agent.directory, record.watch, folder)
        if attempt is None or attempt.began_ns < record.began_ns:
            return record
        return replace(record, ended_ns=attempt.ended_ns + LAST_WRITE_NS)

    def _refusal(self, path: str, top: Path, record: Provenance) -> CommandError:
        name = self._options.name
        if record.run == name:
            owner = f"the deleted run {name}"
            undelete = shell.command("spore", "undelete", f"watch/{name}")
            on_purpose = f"`{undelete}` brings that run back"
        else:
            owner = f"the run {record.run}"
            restore = shell.command("spore", "restore", record.watch, str(top), *self._options.restore_options)
            on_purpose = f"to start from them on purpose, first run `{restore}`"
        problem = f"{self._folder} has files of {owner}, such as {path}, from which {name} could resume"
        return CommandError(f"{problem}; use another --dir or move them away; {on_purpose}", code=Code.CONFLICT)
