"""Keeps the windows of `retention.versions.windows` current, and acts on the names that enter or leave one.

A kind's records are read once, and then each commit updates its own names. This module deletes nothing: `replica_paths`
empties a displaced replica's path, and `eviction` frees its space.
"""

from dataclasses import replace
from functools import partial

from protocol.events import Withdrawn
from protocol.maintenance.replica_paths import ReplicaPaths
from protocol.names import FOLDER_KIND, is_composite, is_incomplete, kind_in
from protocol.placement.ranking import wanted_by_role
from protocol.replication.path_rule import claims, files_of
from protocol.replication.withholding import CUT_MARK
from protocol.retention.versions.removals import standing
from protocol.retention.versions.windows import LOWEST, Window, WindowKey, key_of, rank_of
from protocol.values import Record, Rows
from protocol.walks import Walk, Walks

RECHECK_MS = 10_000  # no new row announces that a version has expired, or that its last holder is down


class WindowUpkeep:
    def __init__(self, paths: ReplicaPaths, walks: Walks) -> None:
        self.ctx = paths.ctx
        self.paths = paths
        self.streams = paths.streams
        self.policy = paths.policy
        self.windows = paths.policy.windows
        self.walks = walks
        self._reading: dict[str, Walk] = {}  # the latest walk of each kind
        self._changed: set[WindowKey] = set()
        self._recheck_ms = 0

    # --- input ---

    def configure(self) -> None:
        """Apply the hosts file. Without its window, a kind's older artifacts return."""
        ctx = self.ctx
        roles = {ctx.host.role, *(ctx.fleet.host(node).role for node in ctx.fleet.nfs_members(ctx.node))}
        consumed = (kind for kind in ctx.fleet.kinds if any(wanted_by_role(kind, role) for role in roles))
        sizes = {kind.name: kind.newest for kind in consumed if kind.newest and self.policy.receives(kind.name)}
        if sizes == self.windows.sizes:
            return
        kinds = self.windows.sizes | sizes
        self.windows.sizes = sizes
        self.windows.limited.update(sizes)
        self.windows.by_key.clear()
        self._changed.clear()
        for kind in kinds:
            self._read(kind)

    def _read(self, kind: str) -> None:
        self.windows.unread.add(kind)
        folders = (kind, f"{FOLDER_KIND}/{kind}")
        self._reading[kind] = Walk([(folder, f"{folder}/") for folder in folders], partial(self._on_page, kind))
        self.walks.advance(self._reading[kind])

    def _on_page(self, kind: str, walk: Walk, records: list[Record]) -> None:
        if walk is not self._reading[kind]:
            return
        self.on_rows(Rows(tuple(records)))
        for record in () if kind in self.windows.sizes else records:
            self.paths.review(record.name)
        if walk.is_done:
            self.windows.unread.discard(kind)
            self._recheck_ms = 0
        else:
            self.walks.advance(walk)

    def on_rows(self, rows: Rows) -> None:
        """Update the names that have a new record, or whose content has arrived in our store."""
        if not self.windows.sizes:
            return
        stored = (holding.digest for holding in rows.holdings if holding.store == self.ctx.store)
        records = [*rows.records, *(record for digest in stored for record in self.ctx.catalog.sharers(digest))]
        for name in dict.fromkeys(record.name for record in records):
            self._update(name)

    def on_declared(self, name: str) -> None:
        """Apply a pin, an unpin or a broadcast."""
        if kind_in(name) in self.windows.sizes:
            self._update(name)
            self.paths.review(name)

    def on_swept(self, record: Record) -> None:
        """Empty a path that the events have missed, such as one that has an outdated version."""
        if self.windows.is_displaced(record):
            self.paths.review(record.name)

    def screen(self, event: Withdrawn) -> Withdrawn:
        """Do not take a replica's removal for a user's clean-up if a window may explain it.

        A node on our root may know of newer artifacts than we do. After a crash, we do not remember our own removal.
        """
        if not any(kind.newest for kind in self.ctx.fleet.kinds):
            return event
        for record in claims(self.ctx, event.place):
            self._update(record.name)
            kind = self.ctx.kind(record.name)
            is_shared = bool(kind and kind.newest and self.ctx.host.nfs_group)
            if is_shared or self.windows.is_outside(record):
                event = replace(event, vacated=False)
        return event

    # --- one name ---

    def _update(self, name: str) -> Record | None:
        """Read a name from the manifest into its window, and return the version that counts."""
        size = self.windows.sizes.get(kind_in(name))
        if size is None or is_composite(name):
            return None
        key = key_of(name)
        window = self.windows.by_key.setdefault(key, Window(size))
        self._changed.add(key)
        current = self._current(name)
        rank = rank_of(current) if current else None
        window.update(name, rank)
        if current is None or rank is None:
            window.local.pop(name, None)
            return None
        if name in window.local or self._is_at_path(current):
            window.local[name] = rank
        return current

    def _current(self, name: str) -> Record | None:
        """Return the newest whole version of a name. A conflict copy has none."""
        versions = [] if is_incomplete(name) else standing(self.ctx.catalog.versions(name))
        return next((each for each in versions if not (CUT_MARK in each.meta or each.conflict_of)), None)

    def _is_at_path(self, record: Record) -> bool:
        visible = [place.path for place in self.ctx.catalog.places(record.digest) if not place.private]
        return bool(visible) and not self.policy.refusal(record) and self.policy.wished_path(record) in visible

    def _is_lost(self, record: Record) -> bool:
        """Whether no live node can supply a version. The holdings may follow a record, so this node must have all."""
        if self.streams.members.is_alive(record.origin) or self.streams.is_reachable(record.digest):
            return False
        return self.streams.is_up_to_date()

    # --- acting ---

    def tick(self) -> None:
        if self.ctx.now_ms >= self._recheck_ms:
            self._recheck_ms = self.ctx.now_ms + RECHECK_MS
            self._changed.update(self.windows.by_key)
        for key in sorted(self._changed):
            kind, _ = key
            window = self.windows.by_key[key]
            wanted = self._wanted(window)
            self._changed.discard(key)
            self._displace(window)
            if kind in self.windows.unread:
                continue
            self._request(window, wanted)
            if len(window.ranked) < window.size and window.forgotten != LOWEST:
                window.forgotten = LOWEST
                self._read(kind)

    def _wanted(self, window: Window) -> dict[str, Record]:
        """Check a window's names against the manifest, and return the wanted ones."""
        wanted: dict[str, Record] = {}
        lost = 0
        for _, name in window.ranked[::-1]:
            if current := self._update(name):
                wanted[name] = current
                lost += self._is_lost(current)
            if len(wanted) == window.size + lost:
                break
        window.lost = lost
        return wanted

    def _request(self, window: Window, wanted: dict[str, Record]) -> None:
        for name, record in wanted.items():
            if name not in window.requested:
                self.paths.inbound.consider(record)
        window.requested = set(wanted)

    def _displace(self, window: Window) -> None:
        """Keep the newest N of the replicas here. The others leave their paths, and are then offered for eviction."""
        kept = 0
        window.kept_from = LOWEST
        for rank in sorted(window.local.values(), reverse=True):
            _, name = rank
            record = self._current(name)
            if record is None:
                del window.local[name]
            elif kept == window.size:
                self._release(window, record)
            elif self._is_at_path(record):
                kept += 1
                window.kept_from = rank if kept == window.size else LOWEST
            else:
                del window.local[name]

    def _release(self, window: Window, record: Record) -> None:
        if not self.windows.is_displaced(record):
            del window.local[record.name]
        elif self.paths.publications.is_moving(record.digest):
            self._changed.add(key_of(record.name))
        elif not all(map(self.paths.is_claimed, files_of(self.ctx, record.name))):
            self.paths.review(record.name)
        else:
            del window.local[record.name]
            self.paths.eviction.consider(record, self.ctx.catalog.holdings(record.digest))
