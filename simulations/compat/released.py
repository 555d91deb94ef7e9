"""Nodes of the released version among nodes of today's, so that a fleet is rehearsed while it is being upgraded.

The released core is the real one, out of the repository's history (`history`); its values cross by their names, its
messages by both codecs (`crossing`). What the agent around it does with files in its way is kept here as it was.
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
from simulations.compat.value_mapping import Crossing
from simulations.fakes.blobstore import Publishing, Renamed, SimBlobStore
from simulations.fakes.node import Version
from simulations.fakes.watcher import Watching

COMMIT = "77f4cbbdc18ee93679b4d6399c26815b7c91c8af"
PACKAGE = "released_protocol"
# Attributes of the core: current name to released name.
PARTS = {"inbound": "receiving", "outbound": "sending", "swarms": "swarming", "backlog": "debts", "rumors": "news"}


class Released:
    """The released core, and the way to it and back."""

    def __init__(self) -> None:
        load_core(COMMIT, PACKAGE)
        self.out, self.back = Crossing(CORE, PACKAGE), Crossing(PACKAGE, CORE)
        self.core = import_module(f"{PACKAGE}.replica").Replica
        self.events = vars(import_module(f"{PACKAGE}.events"))
        self.unknown_message = import_module(f"{PACKAGE}.fields").UnknownMessage
        contract = import_module(f"{PACKAGE}.catalogue").Catalogue
        self._look_ups = [name for name in vars(contract) if not name.startswith("_")]

    def catalog(self, catalog: Catalog) -> SimpleNamespace:
        """Today's catalogue as the released core asks one."""
        return SimpleNamespace(**{name: self._look_up(getattr(catalog, name)) for name in self._look_ups})

    def _look_up(self, asked: Any) -> Any:
        return lambda *given: self.out(asked(*map(self.back, given)))


@lru_cache(maxsize=1)
def released() -> Released:
    """Loaded once a process. Raises `NoHistoryError`."""
    return Released()


class ReleasedCore:
    """The replica of the released version, for whoever drives today's; what else is asked of it is its own."""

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
        """As `NodeCore.handle`. What the released agent never tells its core is passed over, and a message of a kind
        that it does not know is ignored, as its session does."""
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
    """Which files the released agent replaces: those that it knows as its own, or as a mate's. Its copies are new."""

    def mtime_ns(self, record: Record) -> None:
        return None

    def _rename_one(self, item: Publication, work: Publishing, now_ms: int) -> None:
        record = item.record
        path = item.path or self.version_path(record.digest)
        private = item.path is None
        there = self.store.files.get(path)
        ours = self.place_at(path) is not None or path.startswith(PEERS_FOLDER + "/")  # nobody else writes there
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


class ReleasedWatching(Watching):
    """What the released agent does with a file that is in the way: it is accepted, and outranks nothing. It knows no
    folders."""

    def begin_with_folders(self) -> None:
        """Each file goes by itself."""

    def in_the_way(self, path: str, kind: Kind | None) -> None:
        file = self.node.store.files.get(path)
        if file is not None and kind is not None and self._claim(path, file, kind):
            self._accept(path, file, kind, live=False)


def released_version() -> Version:
    """What a node of the released version is made of. Raises `NoHistoryError`."""
    released()
    return Version(ReleasedCore, ReleasedBlobStore, ReleasedWatching)
