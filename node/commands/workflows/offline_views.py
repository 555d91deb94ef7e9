"""Applies the protocol's rules for streams without an agent, through a core that never handles an event."""

import sqlite3
import time
import weakref
from collections.abc import Iterable
from random import Random

from protocol.core import NodeCore
from protocol.fleet import Fleet
from protocol.sketch.sketch import Sketch
from protocol.streams.view import StreamView
from protocol.values import STORE_BYTES, Batch, Digest, Place, Record, Rows
from storage.manifest.lookups import ManifestReader
from storage.manifest.migrations import migrate
from storage.manifest.writes import statements

NODE = "-"  # no real node has this name


class _Manifest(ManifestReader):
    def sketch(self) -> Sketch:
        raise AssertionError("this manifest is compared with no other")


def manifest_view(connection: sqlite3.Connection) -> StreamView:
    """Read a manifest as a node without peers."""
    core = NodeCore(NODE, bytes(STORE_BYTES), Fleet(NODE), _Manifest(connection), Random(), 0)
    core.ctx.now_ms = time.time_ns() // 10**6
    return core.streams


def records_view(records: Iterable[Record], stored: Iterable[Digest]) -> StreamView:
    """Read records as the manifest of a node that has the `stored` content. One thread at a time may use the view."""
    places = tuple(Place(digest.hex(), digest, 0, 0, 0, 0) for digest in stored)
    connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
    migrate(connection)
    for statement in statements([Batch(Rows((*records,)), places)]):
        connection.executemany(*statement)
    view = manifest_view(connection)
    weakref.finalize(view, connection.close)
    return view
