"""Lets the hosts of a job find each other and exchange notes, through the records of their agents.

Each host holds a lease of its own, called a seat, whose record carries its note. The members of an attempt are the
hosts that wait in their seats once there are as many as the launcher states. The attempt's id is a hash of their random
tokens, so hosts that compute the same id have the same members, and no note of an earlier attempt can match it.
"""

import json
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

from node.base.ipc.client import ask_within
from node.base.ipc.errors import CommandError
from node.base.ipc.runs import RUNNING
from node.run.command.supervisor import StopRequest
from node.run.hosts.launcher import ALONE, Launch
from node.run.writer.lease import ANSWER_SECONDS, TAKEN_SECONDS, Lease
from protocol.errors import Code
from protocol.shares.records import Job

POLL_SECONDS_MIN = 0.05
POLL_SECONDS_MAX = 0.5  # a long wait polls less often
TELL_SECONDS = 3.0  # a shorter wait for other hosts is not worth a message
TEXT_MAX = 200  # characters of an address or a reason in a note


@dataclass(frozen=True, slots=True)
class Note:
    """The state that a host announces to the others. The fields are filled in this order."""

    hosts: int = 0
    host: int = -1  # if the launcher has numbered it
    address: str = ""
    ranks: int = 0
    certain: bool = False
    attempt: str = ""
    disk: str = ""  # from the first host: "shared" or "own"
    offered: bool = False  # it has restored its own snapshot, and `steps` describes that
    steps: list[int] = field(default_factory=list)
    step_ids: list[str] = field(default_factory=list)  # see `own_steps`
    earlier: bool = False  # it has a snapshot from an earlier attempt
    choice: dict[str, Any] = field(default_factory=dict)  # from the first host: a resume point, with an `id`
    failed: str = ""  # the id of a choice that this host could not restore, and why
    why: str = ""
    gained: bool = False  # that try has downloaded more than the earlier ones
    ready: str = ""  # the id of the choice that it has restored
    started: bool = False
    deadline: float = 0.0  # of a preemption notice for this host

    @staticmethod
    def parse(text: str) -> Note:
        """Parse another host's note. Fields that are unknown or have the wrong type are ignored.

        That host may run another release, whose note must not make this one fail.
        """
        blank = Note()
        try:
            stated = dict(json.loads(text))
        except ValueError, TypeError, RecursionError:
            return blank
        valid = {name: stated[name] for name, empty in asdict(blank).items() if type(stated.get(name)) is type(empty)}
        return Note(**valid)

    def encode(self) -> str:
        """Return the note as JSON. Empty fields are left out to save space, except for `host`, where 0 is a number."""
        return json.dumps({name: value for name, value in asdict(self).items() if value or name == "host"})


class Seat(NamedTuple):
    """One host's lease in a run, with its note."""

    name: str
    node: str
    token: str
    is_live: bool
    note: Note


class RegroupError(Exception):
    """A member has left the attempt before it started, so the hosts must gather again."""


def members_among(seats: Sequence[Seat], hosts: int) -> list[Seat]:
    """Return the hosts that wait to start a job of this size, in the launcher's order."""
    waiting = (seat for seat in seats if seat.is_live and not seat.note.started and seat.note.hosts == hosts)
    return sorted(waiting, key=lambda seat: (seat.note.host, seat.note.address, seat.name))


def job_of(members: Sequence[Seat], host: int) -> Job:
    """Describe an attempt for one of its hosts. If any host does not know its number of ranks, each counts as one.

    The agent uses the job to tell which ranks this host's share has, and when a save has the shares of all hosts.
    """
    rank_counts = [seat.note.ranks for seat in members]
    if not all(rank_counts):
        rank_counts = [1] * len(members)
    # Tokens are random, so hosts compute the same id only if they have the same members in the same attempt.
    tokens = " ".join(seat.token for seat in members)
    attempt = sha256(tokens.encode()).hexdigest()[:16]
    first_rank = sum(rank_counts[:host])
    ranks = tuple(range(first_rank, first_rank + rank_counts[host]))
    nodes = tuple(seat.node for seat in members)
    return Job(attempt, host, len(members), ranks, sum(rank_counts), nodes)


def stop_request(members: Sequence[Seat], seats: Sequence[Seat], ready: str) -> StopRequest | None:
    """Return why a started attempt cannot go on: one of its `members` has started again, or is being preempted.

    This host's trainer might otherwise hang, or join the next attempt. `seats` is the current state of all seats, and
    `ready` identifies what this attempt has restored.
    """
    current = {seat.name: seat for seat in seats}
    member_names = {member.name for member in members}
    has_newcomer = any(seat.is_live and not seat.note.started and seat.name not in member_names for seat in seats)
    notices = []
    for host, member in enumerate(members):
        seat = current.get(member.name, member)
        has_restarted = seat.token != member.token or seat.note.ready != ready
        is_replaced = has_newcomer and not seat.is_live  # a host without a number comes back in another seat
        if has_restarted or is_replaced:
            return StopRequest(time.time() + TAKEN_SECONDS, f"host {host} has started again", at_once=True)
        if seat.note.deadline > time.time():
            notices.append(StopRequest(seat.note.deadline, f"host {host} is being preempted"))
    return min(notices, key=lambda notice: notice.deadline, default=None)


class Rendezvous:
    """This host's part in the rendezvous. `lease` is its seat. Methods raise CommandError."""

    def __init__(self, directory: Path, launch: Launch, lease: Lease, say: Callable[[str], None]) -> None:
        self._directory = directory
        self._launch = launch
        self._lease = lease
        self._say = say
        host = -1 if launch.host is None else launch.host
        self._first_note = Note(launch.hosts, host, launch.address[:TEXT_MAX], launch.ranks, launch.certain)
        self._note = self._first_note
        self._ended = threading.Event()
        self.members: list[Seat] = []
        self.stop: StopRequest | None = None  # set after the start, on behalf of another host

    def gather(self, seconds: float) -> Job:
        """Wait until exactly as many hosts are in their seats as the launcher states, and return the job they form.

        The hosts can agree on a checkpoint only once all are known. A seat is a host's own lease, whose record carries
        its note to the others.
        """
        self._note = self._first_note
        began = time.monotonic()
        has_announced_wait = False
        while True:
            members = members_among(self._exchange_notes(), self._launch.hosts)
            tokens = [seat.token for seat in members]
            if self._lease.token in tokens and len(members) == self._launch.hosts:
                self.members = members
                job = job_of(members, tokens.index(self._lease.token))
                self.post(attempt=job.id)
                return job
            waited_seconds = time.monotonic() - began
            if waited_seconds > seconds:
                advice = f"run the same line on every host, or {ALONE}"
                raise CommandError(f"{self._describe_missing(members)}; {advice}", code=Code.TIMEOUT)
            if not has_announced_wait and waited_seconds > TELL_SECONDS:
                self._say(f"waiting up to {seconds:g} s for the other hosts: {self._describe_missing(members)}")
                has_announced_wait = True
            self._pause_unless_stopped(began)

    def _describe_missing(self, members: Sequence[Seat]) -> str:
        """Say how many hosts have arrived, and name some missing ones if the launcher has numbered the hosts."""
        launch = self._launch
        text = f"{launch.source} states {launch.hosts} hosts, and {len(members)} can start"
        arrived = {seat.note.host for seat in members}
        missing = [str(host) for host in range(launch.hosts) if host not in arrived]
        if launch.host is None or not missing:
            return text
        return f"{text} (not host {', '.join(missing[:8])})"

    @property
    def keeps_ranks(self) -> bool:
        """Whether the trainer will number the hosts as the rendezvous has, so that each may restore only its share."""
        notes = [seat.note for seat in self.members]
        sort_keys = {(note.host, note.address) for note in notes}
        is_order_unique = len(sort_keys) == len(notes)
        return is_order_unique and all(note.certain for note in notes)

    def post(self, **changes: Any) -> None:
        """Change this host's note. The others see it once this host waits."""
        self._note = replace(self._note, **changes)

    def wait(self, condition: Callable[[list[Note]], object]) -> list[Note]:
        """Wait until the members' notes meet a condition, and return them. Raises RegroupError.

        Each step of the agreement on a checkpoint waits here for the other hosts. If a member leaves, the condition may
        never hold, so the hosts must gather again. There is no timeout: a member is either restoring, or it loses its
        seat.
        """
        began = time.monotonic()
        while True:
            by_token = {seat.token: seat for seat in self._exchange_notes()}
            seats = [by_token.get(member.token) for member in self.members]
            notes = [self._note_of_this_attempt(seat) for seat in seats]
            if condition(notes):
                return notes
            if any(seat is None or not seat.is_live for seat in seats):
                raise RegroupError
            self._pause_unless_stopped(began)

    def _note_of_this_attempt(self, seat: Seat | None) -> Note:
        """Return a member's note. It counts as blank if the member is gone, or has not joined this attempt yet."""
        if seat is None or seat.note.attempt != self._note.attempt:
            return Note()
        return seat.note

    def await_all_ready(self, ready: str) -> None:
        """Announce that this host can start, and wait until all have announced the same. Raises RegroupError."""
        self.post(ready=ready)
        self.wait(lambda notes: all(note.ready == ready for note in notes))

    def start(self) -> None:
        """Announce the start, and follow the other hosts in a thread until `close`."""
        self.post(started=True)
        threading.Thread(target=self._follow_other_hosts, name="meeting", daemon=True).start()

    def close(self) -> None:
        """Stop following the other hosts."""
        self._ended.set()

    def _follow_other_hosts(self) -> None:
        """While the command runs, pass on this host's preemption notice, and set `stop` if another host requires it.

        The ranks save together, so all hosts must stop on one host's notice. A trainer whose peer has started again
        would otherwise hang.
        """
        while not self._ended.is_set():
            if self.stop is not None and self.stop.at_once:  # unlike a notice, this cannot be withdrawn
                return
            notice = self._lease.notice
            self.post(deadline=float(notice.deadline) if notice else 0.0)
            with suppress(CommandError, TimeoutError):  # the lease reports a missing agent
                self.stop = stop_request(self.members, self._exchange_notes(), self._note.ready)
            self._ended.wait(POLL_SECONDS_MAX)

    def _exchange_notes(self) -> list[Seat]:
        """Publish this host's note through the agent, and return all seats of the run with their notes.

        The hosts have no connection of their own, so each note travels in the record of its host's lease, which the
        agents replicate.
        """
        own = {"run": self._lease.run, "token": self._lease.token, "note": self._note.encode()}
        return [
            Seat(row["seat"], row["node"], row["token"], is_live=row["state"] == RUNNING, note=Note.parse(row["note"]))
            for row in ask_within(self._directory, ANSWER_SECONDS, "run_meet", **own)
        ]

    def _pause_unless_stopped(self, began: float) -> None:
        """Sleep between two polls, longer as the wait goes on. Raises StopRequestedError if this host must stop."""
        if self._lease.stop_request() is not None:
            raise StopRequestedError
        seconds = (time.monotonic() - began) / 10
        time.sleep(min(POLL_SECONDS_MAX, max(POLL_SECONDS_MIN, seconds)))


class StopRequestedError(Exception):
    """This host got a preemption notice, or lost its seat, before its command had started."""
