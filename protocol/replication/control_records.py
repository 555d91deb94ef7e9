"""Pins and broadcasts, which override strategies and roles.

Each is a control record: a replicated record without data under the reserved kind. Its newest version applies.

    spore/pin/NODE/NAME    meta pinned=1: the node keeps a copy of the name and never evicts it; 0: unpinned
    spore/broadcast/NAME   meta hlc, origin: every eligible node should hold this version; holdings show the progress
"""

from protocol.context import Context
from protocol.fleet import RESERVED_KIND, Kind
from protocol.values import NodeId, Record, State

REMEMBERED_MAX = 100_000  # records cached per prefix; with more, each is looked up in the manifest
_PINS = f"{RESERVED_KIND}/pin"
_BROADCASTS = f"{RESERVED_KIND}/broadcast"


def pin_name(node: NodeId, name: str) -> str:
    return f"{_PINS}/{node}/{name}"


def broadcast_name(name: str) -> str:
    """Return the name of the record that says which version of a name every node should hold."""
    return f"{_BROADCASTS}/{name}"


def version_meta(record: Record) -> tuple[tuple[str, str | int], ...]:
    return (("hlc", record.hlc), ("origin", record.origin))


class ControlRecords:
    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._known = {folder: _Remembered(ctx, folder) for folder in (_PINS, _BROADCASTS)}
        self._pinned: dict[str, None] | None = None  # names pinned on any node; None: not computed yet

    def boot(self) -> None:
        self._pinned = None
        for known in self._known.values():
            known.boot()

    def on_record(self, record: Record) -> str:
        """Cache a committed pin or broadcast. Returns the artifact name that this node may have to fetch, or ""."""
        for folder, known in self._known.items():
            if record.name.startswith(f"{folder}/"):
                known.on_record(record)
                self._pinned = None
        return self.name_in(record)

    def name_in(self, record: Record) -> str:
        """Return the artifact of a broadcast or of a pin on this node, and "" for any other record."""
        if record.name.startswith(f"{_BROADCASTS}/"):
            return record.name.removeprefix(f"{_BROADCASTS}/")
        pins = pin_name(self.ctx.node, "")
        return record.name.removeprefix(pins) if record.name.startswith(pins) else ""

    def is_pinned(self, node: NodeId, name: str) -> bool:
        return self._known[_PINS].newest(f"{node}/{name}").get("pinned") == 1

    def is_declared(self, name: str) -> bool:
        """Whether a name is pinned on any node or broadcast. Always True if there are too many pins to cache."""
        if self._pinned is None:
            self._pinned = self._known[_PINS].pinned_names()
        pinned = not self._known[_PINS].complete or name in self._pinned
        return pinned or bool(self._known[_BROADCASTS].newest(name))

    def is_broadcast(self, record: Record, kind: Kind, role: str) -> bool:
        if kind.roles and role not in kind.roles:
            return False
        return self._known[_BROADCASTS].newest(record.name) == dict(version_meta(record))


class _Remembered:
    """Caches the metadata of all pin records or all broadcast records, unless there are too many."""

    def __init__(self, ctx: Context, folder: str) -> None:
        self.ctx = ctx
        self.folder = folder
        self._metas: dict[str, dict[str, str | int]] = {}
        self.complete = False

    def boot(self) -> None:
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
        """Return the meta fields of a name's control record; empty if there is none."""
        if self.complete:  # the cache is usually empty, and this is called for every record
            return self._metas.get(f"{self.folder}/{name}", {}) if self._metas else {}
        current = self.ctx.current(f"{self.folder}/{name}")
        return _meta(current) if current is not None else {}

    def pinned_names(self) -> dict[str, None]:
        """Return the artifact names that are pinned on any node."""
        pins = (what for what, meta in self._metas.items() if meta.get("pinned") == 1)
        return {what.removeprefix(f"{self.folder}/").partition("/")[2]: None for what in pins}


def _meta(record: Record) -> dict[str, str | int]:
    return dict(record.meta) if record.state is State.LIVE else {}
