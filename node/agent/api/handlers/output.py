"""Stores and serves the output of the commands of `spore run`."""

import asyncio
import re
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import TYPE_CHECKING, Annotated, Any, TypedDict

from node.agent.agent import Agent
from node.agent.api.artifacts import read_part
from node.agent.api.output_reader import OutputReader, Piece
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.routes import Seconds, Size, command
from node.base.ipc.runs import require_run_name
from node.streams.output import OutputSession
from node.streams.writer import StreamError, wait_for_copies
from protocol.errors import SporeError
from protocol.links.tables import forget_oldest
from protocol.streams.output import hosts_of
from protocol.streams.summary import output_stream
from protocol.values import Record
from storage.segments.text import harmless

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import Empty

IDLE_SECONDS = 300.0  # `spore run` sends a request every minute, so a session that is idle this long has lost it
BATCH_CHARACTERS_MAX = 512 << 10  # text is committed at this size, although more was announced
WRITERS_MAX = 1024  # whose positions a stream remembers; far more than the ranks of a host
POLL_SECONDS = 0.05  # between checks of the buckets


class RunLog(TypedDict):
    """The response to `run_log`. `state` is empty for a run without a lease."""

    state: str
    hosts: list[int]
    pieces: list[Piece]


@dataclass(slots=True)
class _Intake:
    """The state of one stream while a command writes to it."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    session: OutputSession | None = None
    text: str = ""  # received and not committed
    expiry: asyncio.TimerHandle | None = None
    received: dict[str, int] = field(default_factory=dict)  # the position that each writer of `text` has reached
    committed: dict[str, int] = field(default_factory=dict)  # outlives the session, whose last batch may be repeated

    def add(self, text: str, writer: str, position: int) -> None:
        """Add the part of a text that its writer has not sent before."""
        if writer:
            known = self.received.get(writer, self.committed.get(writer, 0))
            _note_position(self.received, writer, max(known, position + len(text)))
            text = text[max(0, known - position) :]
        self.text += harmless(text)

    async def commit(self, session: OutputSession, unfinished: str | None, ended: bool) -> None:
        """Raises SporeError, and then accepts the same text again."""
        batch, self.text = self.text, ""
        positions, self.received = self.received, {}
        await session.append(batch, unfinished and harmless(unfinished), ended)
        for writer, position in positions.items():
            _note_position(self.committed, writer, position)


def _note_position(positions: dict[str, int], writer: str, position: int) -> None:
    positions.pop(writer, None)
    positions[writer] = position
    forget_oldest(positions, WRITERS_MAX)


class OutputHandler:
    """Handles the requests `run_output` and `run_log`."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._intakes: dict[str, _Intake] = {}

    @cached_property
    def _reader(self) -> OutputReader:
        return OutputReader(self._agent.core.streams, partial(read_part, self._agent))

    @command  # Appends to the output of a run's command.
    async def run_output(
        self,
        run: str,
        user: int,
        host: Annotated[int, 999_999] = 0,  # the host's number
        *,
        attempt: str,  # as `token` for `run_begin`
        text: str = "",  # whole lines
        writer: str = "",  # hexadecimal digits that identify the sender, so that text that it repeats is stored once
        position: Size = 0,  # the number of characters that this writer has sent before `text`
        unfinished: str | None = None,  # replaces the lines after them that may still be redrawn
        more: bool = False,  # more text follows at once, so do not commit yet
        ended: bool = False,  # the command has ended
        timeout_seconds: Seconds = 0.0,  # the longest wait for copies after `ended`
    ) -> Empty:
        """Append text, and commit it unless `more` follows. After `ended`, wait for its copies until the timeout."""
        if not re.fullmatch(r"[0-9a-f]{8,64}", attempt):
            raise ApiError("'attempt' must be 8 to 64 hexadecimal digits", EXIT_USAGE)
        if not re.fullmatch(r"[0-9a-f]{0,64}", writer):
            raise ApiError("'writer' must be at most 64 hexadecimal digits", EXIT_USAGE)
        stream = output_stream(require_run_name(run), host)
        intake = self._intakes.setdefault(stream, _Intake())

        async def store() -> OutputSession:
            async with intake.lock:
                session = await self._session(stream, intake, attempt, user)
                intake.add(text, writer, position)
                if not more or len(intake.text) >= BATCH_CHARACTERS_MAX:
                    await intake.commit(session, unfinished, ended)
                if ended:
                    await self._close(intake)
                return session

        with as_api_error(SporeError):
            session = await asyncio.shield(store())  # a client that times out must not interrupt a commit
        if ended and session.head is not None:
            await self._await_copies(session.head, timeout_seconds)
        return {}

    async def _session(self, stream: str, intake: _Intake, attempt: str, user: int) -> OutputSession:
        """Return the attempt's session. It ends that of another attempt."""
        session = intake.session
        if session is None or (session.facts.attempt, session.facts.user) != (attempt, str(user)):
            await self._close(intake)
            session = intake.session = OutputSession(self._agent, self._agent.streams, stream, attempt, user)
        if intake.expiry is not None:
            intake.expiry.cancel()
        intake.expiry = self._agent.loop.call_later(IDLE_SECONDS, lambda: self._agent.spawn(self._expire(intake)))
        return session

    async def _expire(self, intake: _Intake) -> None:
        async with intake.lock:
            await self._close(intake)

    async def _close(self, intake: _Intake) -> None:
        session, intake.session = intake.session, None
        intake.text = ""
        intake.received.clear()
        if intake.expiry is not None:
            intake.expiry.cancel()
        if session is not None:
            await session.close()

    async def _await_copies(self, index: Record, seconds: float) -> None:
        """A waiting request makes a node upload to its bucket at once."""
        agent = self._agent
        until = agent.loop.time() + seconds
        while agent.loop.time() < until and not agent.is_snapshot_durable(index):
            with suppress(StreamError, TimeoutError):
                await asyncio.wait_for(wait_for_copies(agent, index), until - agent.loop.time())
                return
            await asyncio.sleep(POLL_SECONDS)

    @command  # Reads one host's output. It has a piece for each attempt, and another after each restart of its agent.
    async def run_log(
        self,
        run: str,
        user: int,
        host: Annotated[int, 999_999] = 0,  # the host's number
        lines: int = 50,  # the number of last lines, or -1 for all
        after: dict[str, Any] | None = None,  # instead of `lines`: the `end` that was last read of each `session`
    ) -> RunLog:
        if after is not None and any(type(position) is not int or position < 0 for position in after.values()):
            raise ApiError("run_log: 'after' must map each session to the 'end' of its last piece", EXIT_USAGE)
        lease = self._agent.runs.lease(require_run_name(run))
        state = "" if lease is None else self._agent.runs.state(lease)
        pieces = await self._reader.read(output_stream(run, host), lines, after, user)
        return {"state": state, "hosts": hosts_of(self._agent.core.streams, run), "pieces": pieces}
