"""Simulated nodes that run the previous release, for clusters in the middle of an upgrade.

Their protocol core is the real one, loaded from git history, and `value_mapping` converts its values and messages. This
module reproduces how that release handled a user's file at a replica's path.
"""

from __future__ import annotations

from functools import lru_cache
from importlib import import_module
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from protocol.catalog import Catalog
from protocol.effects import Effects, Publication
from protocol.events import Event
from protocol.fleet import Fleet, Kind
from protocol.messages import Hello
from protocol.names import PEERS_FOLDER
from protocol.swim.view import NOTHING, Base
from protocol.values import NodeId, Record, StoreId
from simulations.compat.history import CORE, load_core
from simulations.compat.value_mapping import ValueMapper
from simulations.fakes.blobstore import Publishing, Renamed, SimBlobStore
from simulations.fakes.node import Version
from simulations.fakes.watcher import SimWatcher

COMMIT = "77f4cbbdc18ee93679b4d6399c26815b7c91c8af"
PACKAGE = "released_protocol"
# Attributes of the core: current name to released name.
PARTS = {"inbound": "receiving", "outbound": "sending", "swarms": "swarming", "backlog": "debts", "rumors": "news"}


class Released:
    """The released core, and the value converters in both directions."""

    def __init__(self) -> None:
        load_core(COMMIT, PACKAGE)
        self.out, self.back = ValueMapper(CORE, PACKAGE), ValueMapper(PACKAGE, CORE)
        self.core = import_module(f"{PACKAGE}.replica").Replica
        self.events = vars(import_module(f"{PACKAGE}.events"))
        self.unknown_message = import_module(f"{PACKAGE}.fields").UnknownMessage
        contract = import_module(f"{PACKAGE}.catalogue").Catalogue
        self._lookups = [name for name in vars(contract) if not name.startswith("_")]

    def catalog(self, catalog: Catalog) -> SimpleNamespace:
        return SimpleNamespace(**{name: self._lookup(getattr(catalog, name)) for name in self._lookups})

    def _lookup(self, asked: Any) -> Any:
        return lambda *given: self.out(asked(*map(self.back, given)))


@lru_cache(maxsize=1)
def released() -> Released:
    """Load the released core once per process. Raises `NoHistoryError`."""
    return Released()


class ReleasedCore:
    """Adapts the released core to the interface of `NodeCore`. Other attributes are forwarded."""

    def __init__(
        self,
        node: NodeId,
        store: StoreId,
        fleet: Fleet,
        catalog: Catalog,
        random: Random,
        boot: int,
        base: Base = NOTHING,
    ) -> None:
        self._released = there = released()
        self._core = there.core(node, store, there.out(fleet), there.catalog(catalog), random, boot, there.out(base))

    def handle(self, event: Event, now_ms: int) -> Effects:
        """Pass an event to the old release's core and return its effects. Unknown events and messages are ignored."""
        if type(event).__name__ not in self._released.events:
            return []
        try:
            told = self._released.out(event)
        except self._released.unknown_message:
            return []
        return cast(Effects, self._released.back(self._core.handle(told, now_ms)))

    def hello(self) -> Hello:
        return cast(Hello, self._released.back(self._core.hello()))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._core, PARTS.get(name, name))


class ReleasedBlobStore(SimBlobStore):
    """The old release's storage: it overwrites only files that it or an NFS peer recorded, and drops mtimes."""

    def mtime_ns(self, record: Record) -> None:
        return None

    def _rename_one(self, item: Publication, work: Publishing, now_ms: int) -> None:
        record = item.record
        path = item.path or self.version_path(record.digest)
        private = item.path is None
        there = self.store.files.get(path)
        ours = self.place_at(path) is not None or path.startswith(PEERS_FOLDER + "/")  # only spore writes there
        ours = ours or (there is not None and self.recorded(path, there.inode))
        if there is not None and there.digest == record.digest and (ours or private):
            work.renamed.append(Renamed(record, path, private))
        elif not self._has_bytes(record.digest):
            work.failed.append((record, "its bytes are not here"))
        elif there is not None and not (ours or private):
            work.failed.append((record, "a file of the user is in the way; it is accepted first"))
            work.local.append((path, record))
        else:
            self._replace(record, path, private, there, work, now_ms)


class ReleasedWatcher(SimWatcher):
    """The old release's watcher: it ingests a file at a replica's path as the oldest version, and no directories."""

    def begin_with_folders(self) -> None:
        """Do nothing, because the old release does not support directory artifacts."""

    def in_the_way(self, path: str, kind: Kind | None) -> None:
        file = self.node.store.files.get(path)
        if file is not None and kind is not None and self._claim(path, file, kind):
            self._accept(path, file, kind, live=False)


def released_version() -> Version:
    """Return the core, blob store and watcher of the old release. Raises `NoHistoryError` without git history."""
    released()
    return Version(ReleasedCore, ReleasedBlobStore, ReleasedWatcher)
