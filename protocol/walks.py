"""Reads the records under a list of name prefixes, one page at a time."""

from collections import deque
from collections.abc import Callable, Iterable

from protocol.context import Context
from protocol.effects import Scan
from protocol.events import Scanned
from protocol.values import Record, RecordKey

PAGE = 250  # records per event: a few milliseconds of matching
FIRST_OP = -(1 << 40)  # the sweep numbers its scans upwards from 1, and a drain downwards from -1


class Walk:
    """One pass. `on_page` gets each page, and must arrange for `Walks.advance` to be called until `is_done`."""

    def __init__(self, prefixes: Iterable[tuple[str, str]], on_page: Callable[[Walk, list[Record]], None]) -> None:
        self.prefixes = deque(prefixes)
        self.on_page = on_page
        self.after: RecordKey | None = None  # the last record that was read under the first prefix
        self.op = 0  # not 0 while a page is being read

    @property
    def is_done(self) -> bool:
        return not self.prefixes


class Walks:
    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._op = FIRST_OP
        self._reading: dict[int, Walk] = {}

    def advance(self, walk: Walk) -> None:
        """Read a walk's next page, unless one is being read."""
        if walk.op:
            return
        while walk.prefixes and not self.ctx.catalog.below(walk.prefixes[0][0], 1):
            self._next_prefix(walk)
        if walk.is_done:
            walk.on_page(walk, [])
            return
        walk.op = self._op = self._op - 1
        self._reading[walk.op] = walk
        self.ctx.emit(Scan(walk.op, walk.after or (walk.prefixes[0][1], -1, ""), PAGE))

    def on_scanned(self, event: Scanned) -> None:
        walk = self._reading.pop(event.op, None)
        if walk is None:
            return
        records = [record for record, _ in event.page if record.name.startswith(walk.prefixes[0][1])]
        if event.last or len(records) < len(event.page):
            self._next_prefix(walk)
        else:
            walk.after = records[-1].key
        walk.op = 0
        walk.on_page(walk, records)

    def _next_prefix(self, walk: Walk) -> None:
        walk.prefixes.popleft()
        walk.after = None
