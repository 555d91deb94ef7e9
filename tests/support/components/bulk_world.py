"""Test nodes that speak the bulk protocol over real TLS on loopback, and peers that misbehave."""

import contextlib
import errno
import itertools
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from node.peers.content.breakers import CircuitBreakers
from node.peers.content.client import Connection, Connections, Job
from node.peers.content.fetcher import Fetcher
from node.peers.content.progress import Meter
from node.peers.content.receiver import WrongBytesHook
from node.peers.content.server import BulkServer, Hooks
from node.peers.content.store import BulkBlobStore
from node.peers.content.stream import Timeouts
from node.peers.content.throttle import PRIORITY_HEADER, Throttle
from node.peers.content.transfers import TransferHooks, Transfers
from node.peers.content.upload_frames import FrameWriter
from node.peers.content.uploader import begin_push
from node.peers.pki.identity import Identity, begin_join, init_identity, install_identity
from node.peers.pki.tls import IdentityContexts
from protocol.chunks import CHUNK_BYTES, Hasher
from protocol.effects import Fetch, Report, Upload
from protocol.events import Arrived, Pulled, Uploaded
from protocol.values import ChunkRange, Digest, OfferItem, Record
from storage.blobstore.blobs import Blob, PartialBlob
from storage.blobstore.partials import Chunk, Partial
from storage.blobstore.safe_paths import place_of, signature_of
from storage.files import Bytes, FileLayer
from tests.support.disks.blobstores import Bench

MIB = 1 << 20
GENEROUS_SECONDS = 60.0
_stamps = itertools.count(1)


def content_of(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


def record_of(content: bytes, name: str = "") -> Record:
    hasher = Hasher()
    hasher.update(content)
    digest, plain, _ = hasher.finish()
    stamp = next(_stamps)
    return Record(name or f"model/{stamp}.bin", stamp << 16, "a", digest, plain, len(content))


def leaves_of(content: bytes) -> list[Digest]:
    hasher = Hasher()
    hasher.update(content)
    return hasher.finish()[2]


class FakeBlobs:
    """Wraps a real blob store, so that tests can replace its methods and add artifacts."""

    def __init__(self, folder: Path, files: FileLayer | None = None) -> None:
        self.bench = Bench(folder, files)
        self.blobstore = self.bench.blobstore
        self.delta_bases = self.blobstore.delta_bases
        self.batches: list[int] = []

    def hold(self, content: bytes, name: str = "", inline: bool = False) -> Record:
        """Store content as a user's file, or in the WAL if `inline`."""
        record = record_of(content, name)
        if inline:
            self.bench.manifest.inline[record.digest] = content
        else:
            status = self.bench.write(record.digest.hex(), content).stat()
            place = place_of(record.digest.hex(), record.digest, signature_of(status))
            self.bench.manifest.places[place.path] = place
            self.bench.manifest.leaves[record.digest] = tuple(leaves_of(content))
        return record

    def path(self, record: Record) -> Path:
        return self.bench.root / record.digest.hex()

    def arrived_bytes(self, record: Record) -> bytes:
        assert self.is_staged(record)
        return (self.bench.store.staging / record.digest.hex()).read_bytes()

    def is_staged(self, record: Record) -> bool:
        with contextlib.closing(self.partial(record)) as partial:
            return partial.complete

    def missing(self, record: Record) -> tuple[ChunkRange, ...]:
        (missing,) = self.blobstore.reserve(1, [OfferItem(record)]).missing
        return missing

    # The `BulkBlobStore` interface

    def open_blob(self, digest: Digest) -> Blob | None:
        return self.blobstore.open_blob(digest)

    def remains(self, digest: Digest, offset: int) -> bytes:
        return b""

    def open_partial(self, digest: Digest) -> PartialBlob | None:
        return self.blobstore.open_partial(digest)

    def leaves(self, digest: Digest) -> tuple[Digest, ...] | None:
        return self.blobstore.leaves(digest)

    def partial(self, record: Record) -> Partial:
        (refusal,) = self.blobstore.reserve(1, [OfferItem(record)]).refused
        assert not refusal
        return self.blobstore.partial(record)

    def unpack(self, partial: Partial) -> None:
        self.blobstore.unpack(partial)

    def older(self, partial: Partial) -> Blob | None:
        return self.blobstore.older(partial)

    def arrive_small(self, items: list[tuple[Record, Chunk]]) -> list[tuple[Record, str]]:
        self.batches.append(len(items))
        return self.blobstore.arrive_small(items)


@dataclass
class Heard:
    """Records a node's callbacks, and lets a test wait for them."""

    arrived: list[Arrived] = field(default_factory=list)
    uploaded: list[Uploaded] = field(default_factory=list)
    pulled: list[Pulled] = field(default_factory=list)
    wrong: list[tuple[str, Digest, str]] = field(default_factory=list)
    reports: list[Report] = field(default_factory=list)
    refused: list[tuple[str, str, str]] = field(default_factory=list)
    changed: threading.Condition = field(default_factory=threading.Condition)

    def add(self, where: list, what: object) -> None:  # type: ignore[type-arg]
        with self.changed:
            where.append(what)
            self.changed.notify_all()

    def until(self, true: Callable[[], object]) -> None:
        with self.changed:
            assert self.changed.wait_for(true, GENEROUS_SECONDS), "it did not happen"

    def arrival(self, count: int = 1) -> Arrived:
        self.until(lambda: len(self.arrived) >= count)
        return self.arrived[count - 1]

    def pull_end(self, number: int) -> Pulled:
        self.until(lambda: any(pulled.number == number for pulled in self.pulled))
        return next(pulled for pulled in self.pulled if pulled.number == number)

    def upload_end(self, count: int = 1) -> Uploaded:
        self.until(lambda: len(self.uploaded) >= count)
        return self.uploaded[count - 1]


@dataclass
class OnlyBulk:
    """Downloads with the bulk protocol, and tries no other transport."""

    blobstore: BulkBlobStore
    connections: Connections
    on_wrong_bytes: WrongBytesHook

    def fetch(self, effect: Fetch, meter: Meter, job: Job) -> str:
        shared = (self.blobstore, self.connections, meter, job, self.on_wrong_bytes)
        return Fetcher(effect.record, effect.sources, *shared, {PRIORITY_HEADER: effect.priority}).run()


class NoRelay:
    """Refuses to relay, and has no relayed content."""

    def ask(self, peer: str, digest: bytes) -> tuple[int, dict[str, object]]:
        return 404, {"error": "this node does not relay"}

    finish = ask

    def open_blob(self, peer: str, digest: bytes) -> None:
        return None

    leaves = open_blob


class Node:
    """A node with an identity, a blob store, a bulk server on a real port, and transfers."""

    def __init__(self, identity: Identity, folder: Path, timeouts: Timeouts, files: FileLayer | None = None) -> None:
        self.name = identity.node
        self.identity = identity
        self.revocations: dict[str, int] = {}
        self.contexts = IdentityContexts(identity, clock=time.time, revocations=self.revocations)
        self.blobs = FakeBlobs(folder, files)
        self.heard = Heard()
        self.addresses: dict[str, str] = {}
        self.throttle = Throttle()
        self.breakers = CircuitBreakers()
        heard = self.heard
        self.server = BulkServer(
            self.contexts,
            self.blobs,
            self.throttle,
            Hooks(
                lambda arrived: heard.add(heard.arrived, arrived),
                lambda *told: heard.add(heard.wrong, told),
                lambda report: heard.add(heard.reports, report),
                lambda *told: heard.add(heard.refused, told),
            ),
            timeouts,
            may_read=lambda guest, digest: False,
            tunnel=lambda stream, head: "no tunnels",
            relay_server=NoRelay(),
        )
        connections = Connections(self.contexts, self.addresses.get, timeouts, self.breakers)
        self.transfers = Transfers(
            self.contexts.identity.node,
            connections,
            self.blobs,
            self.throttle,
            TransferHooks(
                lambda uploaded: heard.add(heard.uploaded, uploaded),
                lambda arrived: heard.add(heard.arrived, arrived),
                lambda *told: heard.add(heard.wrong, told),
                lambda report: heard.add(heard.reports, report),
                lambda pulled: heard.add(heard.pulled, pulled),
            ),
            OnlyBulk(self.blobs, connections, lambda *told: heard.add(heard.wrong, told)),
            threads=4,
        )
        self.connections = Connections(self.contexts, self.addresses.get, timeouts)
        self.port = Port(self.server.serve)
        self.address = self.port.address

    def close(self) -> None:
        self.throttle.close()
        assert self.transfers.stop(GENEROUS_SECONDS)
        self.port.close()
        assert self.server.stop(GENEROUS_SECONDS)
        self.connections.close()
        self.blobs.blobstore.close()


class Port:
    """A listening port with one thread per connection."""

    def __init__(self, serve: Callable[[socket.socket, str], None]) -> None:
        self._serve = serve
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listening.getsockname()[1]}"
        self._threads: list[threading.Thread] = []
        self._accepting = threading.Thread(target=self._accept, daemon=True)
        self._accepting.start()
        self.accepted = 0

    def _accept(self) -> None:
        while True:
            try:
                sock, address = self._listening.accept()
            except OSError:
                return
            self.accepted += 1
            thread = threading.Thread(target=self._serve, args=(sock, f"{address[0]}:{address[1]}"), daemon=True)
            thread.start()
            self._threads.append(thread)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)
        self._listening.close()
        self._accepting.join(GENEROUS_SECONDS)


class Wire:
    """A TCP proxy that counts the client's bytes and can cut the connection."""

    def __init__(self, target: str, cut_after_bytes: int | None = None) -> None:
        self._target = target
        self.cut_after_bytes = cut_after_bytes
        self.sent_bytes = self.came_bytes = 0
        self.silent = False  # if set, the server's bytes are dropped
        self.port = Port(self._carry)
        self.address = self.port.address

    def _carry(self, near: socket.socket, _: str) -> None:
        host, _, port = self._target.rpartition(":")
        with near, socket.create_connection((host, int(port))) as far:
            back = threading.Thread(target=self._copy, args=(far, near, False), daemon=True)
            back.start()
            self._copy(near, far, True)
            back.join(GENEROUS_SECONDS)

    def _copy(self, source: socket.socket, sink: socket.socket, counts: bool) -> None:
        with contextlib.suppress(OSError):
            while piece := source.recv(65536):
                self.sent_bytes += len(piece) if counts else 0
                self.came_bytes += 0 if counts else len(piece)
                if self.cut_after_bytes is not None and self.sent_bytes > self.cut_after_bytes:
                    break
                if counts or not self.silent:
                    sink.sendall(piece)
        for sock in (source, sink):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.port.close()


class World:
    """A cluster in one directory."""

    def __init__(self, folder: Path, timeouts: Timeouts | None = None) -> None:
        self.folder = folder
        self.timeouts = timeouts or Timeouts()
        self.nodes: dict[str, Node] = {}
        self._issuer = init_identity(folder / "issuer", "fleet", "issuer", now=time.time())
        self._wires: list[Wire] = []

    def node(self, name: str, timeouts: Timeouts | None = None, files: FileLayer | None = None) -> Node:
        directory = self.folder / name
        certificate = self._issuer.issue(begin_join(directory, name), name, ephemeral=False, now=time.time())
        identity = install_identity(
            directory, self._issuer.ca_pem, certificate, node=name, pin=self._issuer.ca_pin, now=time.time()
        )
        made = Node(identity, directory / "files", timeouts or self.timeouts, files)
        for other in self.nodes.values():
            other.addresses[name] = made.address
            made.addresses[other.name] = other.address
        self.nodes[name] = made
        return made

    def wire(self, near: Node, far: Node, cut_after_bytes: int | None = None) -> Wire:
        """Route `near` to `far` through a counting proxy."""
        wire = Wire(far.address, cut_after_bytes)
        near.addresses[far.name] = wire.address
        self._wires.append(wire)
        return wire

    def close(self) -> None:
        for node in self.nodes.values():
            node.close()
        for wire in self._wires:
            wire.close()


class Pusher:
    """A peer that writes upload frames directly, valid or not."""

    def __init__(self, near: Node, far: Node, transfer: int) -> None:
        self.job = Job()
        self.connection: Connection = near.connections.take(far.name, self.job)
        self.transfer = transfer
        self.frames = FrameWriter(self.connection.stream)

    def begin(self) -> Pusher:
        begin_push(self.connection, self.transfer)
        return self

    def small(self, record: Record, content: bytes) -> None:
        self.frames.small(record.digest, len(content))[:] = content
        self.frames.keep()

    def chunk(self, index: int, content: bytes) -> None:
        self.frames.chunk(index, len(content))[:] = content
        self.frames.keep()

    def large(self, record: Record, content: bytes, size: int | None = None) -> None:
        """Send every chunk of `content` under the record's digest."""
        self.frames.large(record.digest, record.size if size is None else size, leaves_of(content))
        for at in range(0, len(content), CHUNK_BYTES):
            self.chunk(at // CHUNK_BYTES, content[at : at + CHUNK_BYTES])
        self.frames.close()

    def flush(self) -> None:
        self.frames._flush_from(0)

    def close(self) -> None:
        self.connection.stream.close()


def parcels(records: Sequence[Record]) -> tuple[OfferItem, ...]:
    return tuple(OfferItem(record) for record in records)


@contextlib.contextmanager
def world_in(folder: Path, timeouts: Timeouts | None = None) -> Iterator[World]:
    world = World(folder, timeouts)
    try:
        yield world
    finally:
        world.close()


@pytest.fixture(name="world")
def world_fixture(tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path)
    yield world
    world.close()


@pytest.fixture(name="a")
def a_fixture(world: World) -> Node:
    return world.node("a")


@pytest.fixture(name="b")
def b_fixture(world: World, a: Node) -> Node:
    return world.node("b")


def push(a: Node, b: Node, transfer: int, offered: tuple[OfferItem, ...]) -> None:
    b.server.inbox.expect("a", transfer, offered)
    a.transfers.upload(Upload(transfer, "b", offered))


def fails(arrived: Arrived) -> dict[Digest, str]:
    return {record.digest: why for record, why in arrived.failed}


class FullDisk(FileLayer):
    """A disk on which files above 1 MiB cannot be written."""

    code = errno.ENOSPC

    def pwrite(self, fd: int, payload: Bytes, offset: int) -> int:
        if os.fstat(fd).st_size > MIB:
            raise OSError(self.code, os.strerror(self.code))
        return super().pwrite(fd, payload, offset)
