"""Lets one member of an NFS group at a time copy each database, and has the others check its work.

The *reader* states its progress in a `Turn`, a note on the root. Another member takes the turn in these cases:

- Its own programs write the database, and the reader's do not.
- There is no reader, or the reader is down and its last records lack commits or copies.
- A safety check finds commits that the reader has not noticed.

Two readers may overlap for a moment. That is harmless, because both record states of one file under one name, and the
one that keeps the turn records the file again.
"""

import asyncio
import math
import os
import time
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING

from node.base.files.stability import last_commit_ns
from node.ingest.root.context import IngestContext
from node.ingest.root.databases.database_state import Database, LastSnapshot, Observation
from node.ingest.root.databases.shared_root import WRITER_SECONDS
from node.sqlite.revalidation import revalidate_database
from protocol.errors import Code, Reason
from protocol.names import path_key
from protocol.shared_roots.group import Turn, Vacancy, covers, should_take_turn
from protocol.values import Hlc, NodeId, Record
from storage.blobstore.mappings import tick_of
from storage.errors import storage_errors

if TYPE_CHECKING:
    from node.ingest.root.databases.scheduler import SnapshotScheduler

POLL_SECONDS = 0.2  # between checks while a caller waits, or while this member takes the turn
READER_SECONDS = 1.0  # between the reader's checks of a database that is in use
MEMBER_SECONDS = 3.0  # between those of the other members
IDLE_SECONDS = 60.0  # after this long without a change, only the watcher or a caller causes a check
FLUSH_SECONDS = 2.5  # the agent beside a writer examines a changed WAL within this, which sends it to the server
LATE_SECONDS = 10.0  # commits that no record has for so long are reported; a caller with a deadline waits on


class Turns:
    """Runs on the event loop, except where a docstring says otherwise."""

    def __init__(self, ingestor: IngestContext, scheduler: SnapshotScheduler) -> None:
        self._ingestor = ingestor
        self._scheduler = scheduler
        self._node = ingestor.node

    async def run(self) -> None:
        """Check each database when it is due, until cancelled."""
        while True:
            for database in self._scheduler.select(""):
                if _is_requested(database) or database.sharing.due_at <= time.monotonic():
                    database.sharing.due_at = time.monotonic() + MEMBER_SECONDS
                    await self._check(database)
            await asyncio.sleep(POLL_SECONDS)

    async def _check(self, database: Database) -> None:
        try:
            seen = await asyncio.to_thread(self._observe, database.path, database.sharing.last)
            if database not in self._scheduler.select(database.path):
                return
            turn = self._decide(database, seen)
            if turn is not None and turn != seen.turn:
                await self._write(database, turn)
        except FileNotFoundError:  # no event reports a deletion by another host
            self._ingestor.gone(Path(database.path))
        except Exception as error:  # one database's failure must not stop the checks of the others
            if database.is_copied_elsewhere:
                self._scheduler.report_failure(database, error)

    def _observe(self, path: str, last: Observation | None) -> Observation:
        """Read a database's turn, and then ask the file server for its stamp. Runs in a thread."""
        began = time.monotonic()
        turn = self._read(path)
        source = (self._ingestor.root / path).resolve()
        revalidate_database(source)
        stamp_ns = last_commit_ns(source)
        writers = self._scheduler.writers
        is_writing = writers.is_written_here(source)
        return Observation(
            turn=turn,
            stamp_ns=stamp_ns,
            has_wal=os.path.lexists(f"{source}-wal"),
            is_writing=is_writing,
            # The margin keeps two agents on one host from swapping the turn when their evidence expires.
            may_claim=is_writing and writers.is_written_here(source, WRITER_SECONDS - 2 * READER_SECONDS),
            began=began,
            unchanged_since=last.unchanged_since if last and last.stamp_ns == stamp_ns else time.monotonic(),
        )

    def _read(self, path: str) -> Turn | None:
        """Return a database's turn. A damaged note counts as none. Runs in a thread."""
        with suppress(ValueError, TypeError, KeyError):
            note = self._ingestor.group.read_note(_note_name(path))
            if isinstance(note, dict):
                hlc = None if note["hlc"] is None else int(note["hlc"])
                is_settled = note["is_settled"] is True
                is_writing = note["is_writing"] is True
                return Turn(
                    str(note["reader"]), int(note["stamp_ns"]), hlc, is_settled, str(note["writer"]), is_writing
                )
        return None

    async def _write(self, database: Database, turn: Turn) -> None:
        """Write a turn. This member begins to copy once it reads its own name there."""
        with storage_errors(f"take the turn for {database.path}"):
            await asyncio.to_thread(self._ingestor.group.write_note, _note_name(database.path), asdict(turn))
        if database.is_copied_elsewhere:
            database.sharing.due_at = 0.0

    def _decide(self, database: Database, seen: Observation) -> Turn | None:
        """Act on an observation, and return the turn that this member must write, if any."""
        sharing = database.sharing
        if sharing.last is not None and sharing.last.stamp_ns != seen.stamp_ns:
            sharing.changed_at = seen.began
        sharing.last = seen
        sharing.is_writer_down = seen.writer != "" and not self._ingestor.group.is_up(seen.writer)
        history = self._scheduler.live_history(database)
        is_reader = seen.reader == self._node
        is_idle = seen.began - sharing.changed_at > IDLE_SECONDS and not (seen.has_wal and is_reader)
        turn: Turn | None
        if is_reader:
            turn = self._progress(database, seen, history)
            is_done = turn.is_settled and turn.stamp_ns == seen.stamp_ns
        else:
            self._end(database)
            is_done = self._compare(database, seen, history)
            turn = self._claim(seen) if self._should_claim(database, seen, history, is_done) else None
        pause_seconds = READER_SECONDS if is_reader or seen.is_writing or not is_done else MEMBER_SECONDS
        if sharing.due_at:  # otherwise the watcher has reported a change meanwhile
            sharing.due_at = math.inf if is_idle and is_done else seen.began + pause_seconds
        return turn

    # --- the reader ---

    def _begin(self, database: Database) -> None:
        if database.is_copied_elsewhere:
            database.is_copied_elsewhere = False
            database.sharing.pending = None
            database.failures.clear()
            self._scheduler.resume(database, at_once=True)

    def _end(self, database: Database) -> None:
        if not database.is_copied_elsewhere:
            database.is_copied_elsewhere = True
            database.sharing.pending = None
            database.schedule.is_cancelled = True
            database.schedule.attempted_at = -1.0
            database.schedule.saved_at = -1.0
            database.last = LastSnapshot()
            self._ingestor.live.gone(database.path)

    def _progress(self, database: Database, seen: Observation, history: list[Record]) -> Turn:
        """Keep the copies going, and return a turn that states which stamp they have reached."""
        assert seen.turn is not None, "the turn names this member"
        sharing = database.sharing
        name = self._scheduler.name_of(database.kind, database.path)
        is_overtaken = bool(history) and history[0].origin != self._node and history[0].key != sharing.predecessor
        if is_overtaken or name != sharing.name:  # the stream must continue from the newest state
            self._end(database)
            sharing.predecessor = history[0].key if history else None
            sharing.name = name
        self._begin(database)

        writer = self._node if seen.is_writing else seen.turn.writer
        turn = replace(seen.turn, writer=writer, is_writing=seen.is_writing)
        pending = sharing.pending = sharing.pending or seen
        saved_at, hlc = self._saved(database, history)
        if saved_at > pending.unchanged_since:
            is_settled = saved_at > pending.unchanged_since + tick_of(pending.stamp_ns) / 1e9
            turn = replace(turn, stamp_ns=pending.stamp_ns, hlc=hlc, is_settled=is_settled)
            sharing.pending = seen
        if turn.stamp_ns != seen.stamp_ns or not turn.is_settled or saved_at < 0:
            self._scheduler.resume(database, at_once=turn.stamp_ns == seen.stamp_ns and saved_at > 0)
        if turn.stamp_ns != seen.stamp_ns:
            return replace(turn, is_settled=False)  # tells the others that the reader has noticed the change
        return turn

    def _saved(self, database: Database, history: list[Record]) -> tuple[float, Hlc]:
        """Return when the last successful read began, and the timestamp of the record with its content."""
        live = self._ingestor.live
        if live.replaces(database.path):
            saved_at, state = live.saved(database.path)
        else:
            saved_at = database.schedule.saved_at
            state = next((each for each in history if each.digest == database.last.digest), None)
        if not history:  # it was deleted, or its first record is on its way; nobody takes it for saved
            return saved_at, 0
        return (saved_at, state.hlc) if state else (-1.0, 0)

    # --- the other members ---

    def _compare(self, database: Database, seen: Observation, history: list[Record]) -> bool:
        """Compare the file with the reader's records, and answer a request. Return whether they have its commits.

        A busy database is always ahead of its records, so the comparison is with an earlier stamp, `pending`.
        A caller with a deadline gets no answer until that stamp is covered, and later commits do not concern it.
        """
        sharing = database.sharing
        schedule = database.schedule
        asked_at = schedule.requested_at + FLUSH_SECONDS * seen.has_wal
        if sharing.pending is None or sharing.pending.began < asked_at <= seen.began:
            sharing.pending = seen
        pending = sharing.pending
        is_current = self._is_covered(seen, seen, history)
        is_covered = is_current or self._is_covered(pending, seen, history)
        is_late = seen.began - pending.began > LATE_SECONDS
        is_awaited = self._scheduler.is_awaited(database.path)
        if is_covered:
            database.failures.clear()
            database.changed_at = None
            sharing.pending = seen
        elif is_late and (_is_requested(database) or not is_awaited):
            reader = seen.reader or "the host that writes it"
            why = f"has commits that {reader} has not copied; start the agent there, or stop the program"
            database.failures.reason = Reason(Code.FILE_IN_USE, f"{database.path} {why}")
        gives_up = is_late and not is_awaited
        if (is_covered or gives_up) and pending.began >= asked_at:
            schedule.attempted_at = seen.began
        return is_current

    def _is_covered(self, asked: Observation, seen: Observation, history: list[Record]) -> bool:
        newest = history[0] if history else None
        if newest is not None and not (self._ingestor.live.records_of(newest) and self._survives(newest)):
            return False
        return covers(seen.turn, asked.stamp_ns, seen.stamp_ns, newest)

    def _survives(self, state: Record) -> bool:
        """Whether a state has its copies or can still get them. Small content is on its origin's own disk."""
        if self._ingestor.group.is_up(state.origin):
            return True
        return all(self._ingestor.is_durable(record.digest) for record in self._ingestor.live.records_of(state))

    def _should_claim(self, database: Database, seen: Observation, history: list[Record], is_covered: bool) -> bool:
        group = self._ingestor.group
        last_reader = history[0].origin if history and not seen.reader else seen.reader
        pending = database.sharing.pending or seen
        facts = Vacancy(
            turn=seen.turn,
            stamp_ns=seen.stamp_ns,
            is_reader_up=group.is_up(last_reader),
            is_writer=seen.may_claim,
            is_snapshot_host=self._scheduler.writers.is_declared_writer(seen.writer),
            is_covered=is_covered,
            is_next=self._next_reader(history) == self._node,
            is_requested=_is_requested(database),
            behind_seconds=seen.began - pending.began,
            quiet_seconds=seen.began - seen.unchanged_since,
        )
        return should_take_turn(facts)

    def _next_reader(self, history: list[Record]) -> NodeId:
        """Return the member that takes a vacant turn."""
        group = self._ingestor.group
        last_origin = [state.origin for state in history[:1]]
        return next(member for member in (*last_origin, *group.members()) if group.is_up(member))

    def _claim(self, seen: Observation) -> Turn:
        writer = self._node if seen.is_writing else seen.writer
        return Turn(self._node, seen.stamp_ns, writer=writer, is_writing=seen.is_writing)


def _is_requested(database: Database) -> bool:
    """Whether a caller waits for the comparison with another member's records. Before the first request, none does."""
    schedule = database.schedule
    return database.is_copied_elsewhere and max(0.0, schedule.attempted_at) < schedule.requested_at


def _note_name(path: str) -> str:
    return f"turn-{path_key(path)}"
