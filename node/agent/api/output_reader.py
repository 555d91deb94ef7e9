"""Reads the output of a run from its stream, fetching only the segments that a request needs."""

import asyncio
from collections import OrderedDict
from collections.abc import Mapping
from itertools import islice
from typing import TYPE_CHECKING, TypedDict

from node.base.ipc.errors import EXIT_USAGE, ApiError
from protocol.errors import NO_REASON, Code, Reason, reason_of
from protocol.scope import is_withheld
from protocol.streams import output
from protocol.streams.output import Facts
from protocol.streams.view import StreamView
from protocol.values import Digest, Record
from storage.segments.text import TEXT_BYTES_MAX, TextSegment, decode

if TYPE_CHECKING:
    from node.agent.api.artifacts import ReadPart

CACHED_CHARACTERS_MAX = 2 << 20  # so that a reader who polls fetches each segment once
CACHED_SEGMENTS_MAX = 64
WRITER_SECONDS = 2.0  # for a snapshot that only its writer has; a writer that has just died still counts as alive
FETCH_SECONDS = 30.0
FALLBACKS_MAX = 2
SESSION_CHARACTERS_MAX = 2 * output.SESSION_BYTES_MAX  # read of one session, whatever a guest has written
NOT_REPLICATED = Reason(Code.UNAVAILABLE, "no node that responds has it")


class Piece(TypedDict):
    """Some of one session's output. `skipped` characters before it are no longer kept, and `why` explains no text."""

    session: str
    attempt: str
    node: str
    began: float
    skipped: int
    text: str
    unfinished: str
    end: int
    why: Reason


class OutputReader:
    def __init__(self, view: StreamView, read: ReadPart) -> None:
        self._view = view
        self._read = read
        self._cache: OrderedDict[Digest, TextSegment] = OrderedDict()

    async def read(self, stream: str, lines: int, after: Mapping[str, int] | None, user: int) -> list[Piece]:
        """Return a piece for each session, oldest first. Raises ApiError.

        They have the last `lines` lines together, or all if that is negative. With `after`, they have the text after
        those positions instead, and all of any other session.
        """
        ctx = self._view.ctx
        pieces: list[Piece] = []
        for indexes in reversed(output.sessions_of(self._view, stream)[-output.SESSIONS_MAX :]):
            facts = Facts.of(indexes[0])
            if ctx.scope is not None and is_withheld(indexes[0], ctx.node):
                continue  # no member would send it
            if user and facts.user != str(user):
                message = "another user has run this command; that user or root may read its output"
                raise ApiError(message, EXIT_USAGE, code=Code.PERMISSION_DENIED)
            if after is None:
                piece = await self._piece(indexes, 0, lines) if lines else _empty(indexes[0], facts.end)
                lines = lines if lines < 0 else max(0, lines - piece["text"].count("\n"))
            elif after.get(facts.session, -1) < facts.end:
                piece = await self._piece(indexes, after.get(facts.session, 0), -1)
            else:
                piece = _empty(indexes[0], after[facts.session])
            pieces.append(piece)
        return pieces[::-1]

    async def _piece(self, indexes: list[Record], position: int, lines: int) -> Piece:
        """Read the newest snapshot that can be fetched."""
        why = NOT_REPLICATED
        for index, seconds in self._candidates(indexes):
            try:
                async with asyncio.timeout(seconds):
                    segments = await self._segments(index, position, lines)
            except ApiError as error:
                why = reason_of(error)
            except TimeoutError:
                why = NOT_REPLICATED
            else:
                return _assembled(index, segments, position, lines)
        return {**_empty(indexes[0], position), "why": why}

    def _candidates(self, indexes: list[Record]) -> list[tuple[Record, float]]:
        """Return the snapshots to try, each with its timeout."""
        view = self._view
        newest = next(filter(view.is_available, indexes), None) or next(filter(view.whole, indexes), None)
        replicated = list(islice(filter(self._is_replicated, indexes), FALLBACKS_MAX))
        candidates = [(index, FETCH_SECONDS) for index in replicated]
        if newest is not None and newest not in replicated:
            candidates.insert(0, (newest, WRITER_SECONDS if replicated else FETCH_SECONDS))
        return candidates

    def _is_replicated(self, index: Record) -> bool:
        """Whether a snapshot can be read without its writer."""
        records = self._view.whole(index)
        return records is not None and all(map(self._has_copy, records))

    def _has_copy(self, record: Record) -> bool:
        view = self._view
        if view.backlog.can_read(record):
            return True
        holders = {held.node for held in view.backlog.copies_of(record.digest)} - {record.origin}
        return any(map(view.members.is_alive, holders))

    async def _segments(self, index: Record, position: int, lines: int) -> list[TextSegment]:
        """Fetch a snapshot's segments from the newest back, until they reach `position` or have enough lines."""
        records = self._view.whole(index)
        if records is None:
            raise ApiError("newer output has just replaced it; try again", code=Code.SUPERSEDED)
        segments: list[TextSegment] = []
        found_lines = characters = 0
        for record in reversed(records):
            try:
                segment = await self._segment(record)
            except ApiError as error:
                if segments and error.code in (Code.DATA_DAMAGED, Code.FILE_MISSING):
                    break  # the piece reports the text before the damage as skipped
                raise
            segments.append(segment)
            found_lines += segment.text.count("\n")
            characters += len(segment.text)
            if segment.start <= position or 0 <= lines <= found_lines or characters > SESSION_CHARACTERS_MAX:
                break
        return segments[::-1]

    async def _segment(self, record: Record) -> TextSegment:
        if record.digest in self._cache:
            self._cache.move_to_end(record.digest)
            return self._cache[record.digest]
        if record.size > TEXT_BYTES_MAX:
            raise ApiError("one of its segments is too large", code=Code.DATA_DAMAGED)
        content = await self._read(record)
        try:
            segment = await asyncio.to_thread(decode, content)
        except ValueError as error:
            raise ApiError(f"one of its segments cannot be read: {error}", code=Code.DATA_DAMAGED) from error
        self._remember(record.digest, segment)
        return segment

    def _remember(self, digest: Digest, segment: TextSegment) -> None:
        self._cache[digest] = segment
        characters = sum(len(each.text) + len(each.unfinished) for each in self._cache.values())
        while characters > CACHED_CHARACTERS_MAX or len(self._cache) > CACHED_SEGMENTS_MAX:
            _, oldest = self._cache.popitem(last=False)
            characters -= len(oldest.text) + len(oldest.unfinished)


def _empty(index: Record, end: int) -> Piece:
    facts = Facts.of(index)
    return {
        "session": facts.session,
        "attempt": facts.attempt,
        "node": index.origin,
        "began": facts.began_ms / 1000,
        "skipped": 0,
        "text": "",
        "unfinished": "",
        "end": end,
        "why": NO_REASON,
    }


def _assembled(index: Record, segments: list[TextSegment], position: int, lines: int) -> Piece:
    start = segments[0].start
    text = "".join(segment.text for segment in segments)[max(0, position - start) :]
    skipped = max(0, start - position)
    if 0 <= lines <= text.count("\n"):
        text = "\n".join(text.split("\n")[-lines - 1 :])
        skipped = 0
    end = max(position, segments[-1].end)
    return {**_empty(index, end), "skipped": skipped, "text": text, "unfinished": segments[-1].unfinished}
