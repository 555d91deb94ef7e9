"""With `newest: N`, a consumer's role wants only a window of a kind: its newest N artifacts by time.

An older replica is *displaced* once N newer artifacts are at their paths on this node. Until then it stays, so a slow
link or a dead writer never leaves a program without a model. Each file extension has a window of its own, or a small
`.sha256` file would displace a model. `maintenance.window_upkeep` fills the windows and acts on their changes.
"""

import re
from bisect import bisect_left, insort
from dataclasses import dataclass, field

from protocol.clock import SCANNED_MAX, modified_ns
from protocol.context import Context
from protocol.names import is_composite, kind_in
from protocol.replication.control_records import ControlRecords
from protocol.replication.save_times import SaveOrder, delivery_order
from protocol.retention.versions.lineage import is_database
from protocol.values import OPEN_MARK, Place, Record

SPARE = 256  # names remembered below a window; the manifest is read again after this many deletions
_EXTENSION = re.compile(r"\.([A-Za-z]+)[^./]*$")  # without digits, which may be a step: `model.ckpt-500`
_ALIAS = re.compile(r"/(?:[a-z]+[-_.])*(?:best|latest|last|current)(?:[-_][a-z]+)*(?:\.[a-z]+\d*)*$")

Rank = tuple[SaveOrder, str]  # the name breaks ties
LOWEST: Rank = ((-1, 0, 0), "")
WindowKey = tuple[str, str]  # the kind and the extension


@dataclass(slots=True)
class Window:
    """The newest names of one kind and extension."""

    size: int
    ranked: list[Rank] = field(default_factory=list)  # all names above `forgotten`, oldest first
    ranks: dict[str, Rank] = field(default_factory=dict)  # the same, by name
    forgotten: Rank = LOWEST
    lost: int = 0  # names in the window whose content no live node has; as many older ones are wanted
    local: dict[str, Rank] = field(default_factory=dict)  # the names that are at their paths here
    kept_from: Rank = LOWEST  # the rank of the Nth newest name that is at its path here
    requested: set[str] = field(default_factory=set)  # the wanted names whose delivery has been started

    @property
    def wanted_from(self) -> Rank:
        count = self.size + self.lost
        return self.ranked[-count] if count <= len(self.ranked) else self.forgotten

    def update(self, name: str, rank: Rank | None) -> None:
        """Set a name's rank, or remove the name."""
        if former := self.ranks.pop(name, None):
            del self.ranked[bisect_left(self.ranked, former)]
        if rank is None or rank <= self.forgotten:
            return
        self.ranks[name] = rank
        insort(self.ranked, rank)
        if len(self.ranked) > self.size + SPARE:
            self.forgotten = self.ranked.pop(0)
            del self.ranks[self.forgotten[1]]


class Windows:
    """Answers whether a record is outside its window on this node."""

    def __init__(self, ctx: Context, declarations: ControlRecords) -> None:
        self.ctx = ctx
        self.declarations = declarations
        self.sizes: dict[str, int] = {}  # for each kind with `newest` that our role wants
        self.limited: set[str] = set()  # those, and the kinds that have lost the setting since our start
        self.unread: set[str] = set()  # the kinds whose records are still being read
        self.by_key: dict[WindowKey, Window] = {}

    def is_outside(self, record: Record) -> bool:
        """Whether a record is not known to be among the newest."""
        found = self._locate(record)
        if found is None:
            return False
        window, rank = found
        return record.kind in self.unread or rank < window.wanted_from

    def excludes(self, record: Record) -> bool:
        """Whether our role does not want a record: it is outside, and is not kept until newer ones arrive."""
        if not self.is_outside(record):
            return False
        window = self.by_key.get(key_of(record.name))
        return window is None or record.name not in window.local or self.is_displaced(record)

    def is_displaced(self, record: Record) -> bool:
        """Whether a record has no path here, because enough newer artifacts are at theirs."""
        found = self._locate(record)
        if found is None:
            return False
        window, rank = found
        return rank < min(window.kept_from, window.wanted_from)

    def displaces_file(self, record: Record, place: Place) -> bool:
        """Whether a file with a version's content is a displaced replica, and not a user's own file.

        A crash can lose the note that we published it. The original's modification time then shows that it is a copy,
        unless a first scan recorded the version: that scan may have found the copy, and ours is the original.
        """
        if not self.is_displaced(record):
            return False
        return place.published or (record.hlc >= SCANNED_MAX and place.mtime_ns == modified_ns(record))

    def _locate(self, record: Record) -> tuple[Window, Rank] | None:
        """Return a record's window and the rank of its name, unless no window limits it."""
        rank = rank_of(record) if self.sizes and record.kind in self.sizes else None
        if rank is None or self._is_exempt(record):
            return None
        window = self.by_key.get(key_of(record.name)) or Window(self.sizes[record.kind])
        return window, window.ranks.get(record.name) or window.local.get(record.name, rank)

    def _is_exempt(self, record: Record) -> bool:
        """Whether a record was written in our root, or a user has asked for it there."""
        ctx = self.ctx
        kind = ctx.kind(record.name)
        if kind is None or ctx.is_our_writer(record.origin):
            return True
        nodes = ctx.fleet.nfs_members(ctx.node) or (ctx.node,)
        is_pinned = any(self.declarations.is_pinned(node, record.name) for node in nodes)
        return is_pinned or self.declarations.is_broadcast(record, kind, ctx.host.role)


def rank_of(record: Record) -> Rank | None:
    """Return a version's rank. A database or an open log has no final time, and so belongs to no window.

    No other stream needs a rank, because the directories of a kind that a role wants are stored as archives.
    """
    if is_composite(record.name) or is_database(record) or OPEN_MARK in record.meta:
        return None
    if _ALIAS.search(record.name):
        return None  # programs open `best.pth` by name, however old it is
    return delivery_order(record), record.name


def key_of(name: str) -> WindowKey:
    extension = _EXTENSION.search(name)
    return kind_in(name), extension[1] if extension else ""
