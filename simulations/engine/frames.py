"""Passes messages through the real codec, so that every run tests encoding, decoding and their limits.

A broadcast is encoded once. If the decoded message equals the original, the receiver gets the original, so that a
thousand nodes share one record in memory. Rows that have survived one round trip are not decoded again.
"""

from collections.abc import Sequence
from typing import cast

from protocol.messages import Hello, Message, RowsMessage, TablePage
from protocol.values import Holding, Member, Record
from protocol.wire import codec as wire
from protocol.wire.fields import UnknownMessageError

PROVEN_MAX = 200_000  # cached round trips: about 20 MB; a full cache is cleared

LATER_FIELD = {"later": [1, "what a later version says"]}  # appended wherever the format allows new fields
ROW_FIELDS_MIN = 5  # a holding has five fields; chunk ranges and pairs have two
LATER_MESSAGE = 120  # an unused message type

Row = Record | Holding | Member


class Frames:
    """Encodes and decodes the messages of one simulation. `bites` counts how often each fault occurred."""

    def __init__(self, bites: dict[str, int]) -> None:
        self.bites = bites
        self._last: object = None  # the last encoded message, or its rows
        self._frame = b""
        self._decoded: Message | None = None
        self._proven: dict[int, Row] = {}  # by id; the row is kept so that its id is not reused

    def through(self, message: Message, is_future_release: bool = False) -> tuple[bytes, Message]:
        """Return a message's frame and its decoded form. A sender of a future release adds fields."""
        if is_future_release:
            return self._from_later(message)
        content: object = message
        if isinstance(message, RowsMessage) and not (message.backlog or message.routine):
            content = message.rows
        if self._last is not content or self._decoded is None:
            self._frame = wire.encode(message)
            if len(self._frame) > wire.MESSAGE_BYTES_MAX:
                raise AssertionError(f"a {type(message).__name__} of {len(self._frame)} bytes exceeds the size limit")
            self._decoded = self._decode(message)
            self._last = content
        return self._frame, self._decoded

    def _from_later(self, message: Message) -> tuple[bytes, Message]:
        """Encode and decode a message with unknown fields, as from a future release; also try an unknown type."""
        version, number, *fields = cast("list[object]", wire.unpack_value(wire.encode(message)))
        by_column = isinstance(message, TablePage)  # its lists are columns, so a new field is a new column
        said = [version, number, *(fields if by_column else map(_with_more, fields)), LATER_FIELD]
        frame = wire.pack_value(said)
        try:
            wire.decode(wire.pack_value([version, LATER_MESSAGE, LATER_FIELD]))
        except UnknownMessageError:
            self.bites["unknown_message"] = self.bites.get("unknown_message", 0) + 1
        return frame, wire.decode(frame)

    def hello(self, hello: Hello, is_future_release: bool) -> Hello:
        decoded = self.through(hello, is_future_release)[1]
        assert isinstance(decoded, Hello)
        return decoded

    def _decode(self, message: Message) -> Message:
        if not isinstance(message, RowsMessage):
            decoded = wire.decode(self._frame)
            return message if decoded == message else decoded
        rows: Sequence[Row] = (*message.rows.records, *message.rows.holdings, *message.rows.members)
        if all(id(row) in self._proven for row in rows):
            return message
        decoded = wire.decode(self._frame)
        if decoded != message:
            return decoded
        if len(self._proven) + len(rows) > PROVEN_MAX:
            self._proven.clear()
        self._proven.update((id(row), row) for row in rows)
        return message


def _with_more(field: object) -> object:
    if isinstance(field, list) and field and all(_is_row(row) for row in field):
        return [[*row, LATER_FIELD] for row in field]
    return field


def _is_row(row: object) -> bool:
    """Whether a decoded list is a manifest row, and not a list of chunk ranges, which contains only lists."""
    return isinstance(row, list) and len(row) >= ROW_FIELDS_MIN and not all(isinstance(part, list) for part in row)
