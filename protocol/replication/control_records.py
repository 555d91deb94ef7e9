"""What users declare of names, whatever strategies and roles say: where a copy is pinned, what goes to every node.

Each is a replicated record without bytes under our own kind; its newest version counts. So it survives every restart
and reaches every node.

    spore/pin/NODE/NAME    meta pinned=1: the node keeps a copy of the name, and never evicts it; 0: no longer
    spore/broadcast/NAME   meta hlc, origin: every eligible node is to hold this version. Who has got it stands in the
                           holdings; nothing else is tracked
"""

from __future__ import annotations

from protocol.context import Context
from protocol.fleet import RESERVED_KIND, Kind
from protocol.values import NodeId, Record, State

REMEMBERED_MAX = 100_000  # of a sort; where there are more, each is looked up
_PINS = f"{RESERVED_KIND}/pin"
_BROADCASTS = f"{RESERVED_KIND}/broadcast"


def pin_name(node: NodeId, name: str) -> str:
    """The name of the record that pins an artifact's name to a node."""
    return f"{_PINS}/{node}/{name}"


def broadcast_name(name: str) -> str:
    """The name of the record that says which version of a name every node is to hold."""
    return f"{_BROADCASTS}/{name}"


def version_meta(record: Record) -> tuple[tuple[str, str | int], ...]:
    """What such a record says of its version."""
    return (("hlc", record.hlc), ("origin", record.origin))


class ControlRecords:
    """Pins and broadcasts, as they are committed."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._known = {folder: _Remembered(ctx, folder) for folder in (_PINS, _BROADCASTS)}
        self._pinned: dict[str, None] | None = None  # names that any node has pinned; None: to be worked out

    def boot(self) -> None:
        self._pinned = None
        for known in self._known.values():
            known.boot()

    def on_record(self, record: Record) -> str:
        """A record was committed: the name whose bytes it may want here, "" for any other record."""
        for folder, known in self._known.items():
            if record.name.startswith(f"{folder}/"):
                known.on_record(record)
                self._pinned = None
                what = record.name.removeprefix(f"{folder}/")
                node, _, name = what.partition("/")
                return what if folder == _BROADCASTS else name if node == self.ctx.node else ""
        return ""

    def is_pinned(self, node: NodeId, name: str) -> bool:
        return self._known[_PINS].newest(f"{node}/{name}").get("pinned") == 1

    def is_declared(self, name: str) -> bool:
        """Whether any node has this name pinned, or a version of it was sent to all. Where pins are too many to
        remember, every name may be."""
        if self._pinned is None:
            self._pinned = self._known[_PINS].pinned_names()
        pinned = not self._known[_PINS].complete or name in self._pinned
        return pinned or bool(self._known[_BROADCASTS].newest(name))

    def is_broadcast(self, record: Record, kind: Kind, role: str) -> bool:
        """Whether this version is to go to all nodes of this role."""
        if kind.roles and role not in kind.roles:
            return False
        return self._known[_BROADCASTS].newest(record.name) == dict(version_meta(record))


class _Remembered:
    """What the newest records below one folder say, as long as they are few."""

    def __init__(self, ctx: Context, folder: str) -> None:
        self.ctx = ctx
        self.folder = folder
        self._metas: dict[str, dict[str, str | int]] = {}
        self.complete = False

    def boot(self) -> None:
        """Remember all there are."""
        records = self.ctx.catalog.below(self.folder, REMEMBERED_MAX + 1)
        self.complete = len(records) <= REMEMBERED_MAX
        self._metas = {record.name: _meta(record) for record in records} if self.complete else {}

    def on_record(self, record: Record) -> None:
        if self.complete:
            self._metas[record.name] = _meta(self.ctx.catalog.versions(record.name)[0])
            if len(self._metas) > REMEMBERED_MAX:
                self.complete = False
                self._metas.clear()

    def newest(self, name: str) -> dict[str, str | int]:
        """What is declared of a name; empty when nothing is."""
        if self.complete:  # mostly nothing is declared at all, and every record is asked about
            return self._metas.get(f"{self.folder}/{name}", {}) if self._metas else {}
        current = self.ctx.current(f"{self.folder}/{name}")
        return _meta(current) if current is not None else {}

    def pinned_names(self) -> dict[str, None]:
        """Of pins: the names without their nodes."""
        pins = (what for what, meta in self._metas.items() if meta.get("pinned") == 1)
        return {what.removeprefix(f"{self.folder}/").partition("/")[2]: None for what in pins}


def _meta(record: Record) -> dict[str, str | int]:
    return dict(record.meta) if record.state is State.LIVE else {}
