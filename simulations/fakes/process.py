"""The part of a simulated node that its components use. `node.SimNode` implements it."""

from random import Random
from typing import Any, Protocol

from protocol.core import NodeCore
from protocol.effects import Send
from protocol.events import Withdrawn
from protocol.values import Digest, NodeId, Place
from simulations.engine.disks import LocalDisk, StoreDisk
from simulations.fakes.blobstore import SimBlobStore
from simulations.fakes.commits import Owner
from simulations.fakes.shared_state import SharedState


class SimProcess(Owner, Protocol):
    core: NodeCore | Any
    store: StoreDisk
    disk: LocalDisk
    blobstore: SimBlobStore
    random: Random
    up: bool
    stalled: bool
    process_id: int
    reserved_uploads: dict[tuple[NodeId, int], None]
    running_uploads: dict[tuple[NodeId, int], None]

    @property
    def env(self) -> SharedState: ...

    def is_ready(self) -> bool: ...

    def is_running(self, process_id: int) -> bool: ...

    def clock_ms(self) -> int: ...

    def send(self, effect: Send) -> None: ...

    def reads(self, digest: Digest) -> bool: ...

    def withdrawal(self, place: Place, why: str) -> Withdrawn: ...
