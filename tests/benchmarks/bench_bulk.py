"""Measures bulk throughput between two local processes, with real TLS, blob stores and fsync.

Run it with `pytest tests/benchmarks/bench_bulk.py -s`. Like agents, the sender and the receiver do not share an
interpreter. Each figure covers reading, encrypting, sending, decrypting, verifying, writing and publishing.
"""

import multiprocessing
import shutil
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from node.peers.content.client import Connections
from node.peers.content.server import BulkServer, Hooks
from node.peers.content.stream import Timeouts
from node.peers.content.throttle import Throttle
from node.peers.content.transfers import TransferHooks, Transfers
from node.peers.pki.identity import Identity, begin_join, init_identity, install_identity
from node.peers.pki.tls import IdentityContexts
from protocol.effects import Fetch, PrivateCopy, Publication, Upload
from protocol.events import Arrived
from protocol.values import OfferItem, Record
from tests.support.components.bulk_world import MIB, NoRelay, OnlyBulk, Port, content_of, leaves_of, record_of
from tests.support.disks.blobstores import Bench

GENEROUS_SECONDS = 300


def ignore(*arguments: object) -> None:
    """Ignore a callback."""


def receive(directory: Path, pipe: Connection) -> None:
    """Run the receiver process: receive the records named on the pipe, publish them and report back."""
    identity = Identity.load(directory, now=time.time())
    contexts = IdentityContexts(identity, clock=time.time, revocations={})
    bench = Bench(directory)

    def arrived(event: Arrived) -> None:
        arrived_at = time.monotonic()
        outcome = bench.blobstore.publish([Publication(record, record.name) for record in event.complete])
        pipe.send((len(outcome.done), event.failed[:1] + outcome.failed[:1], time.monotonic() - arrived_at))

    server = BulkServer(
        contexts,
        bench.blobstore,
        Throttle(),
        Hooks(arrived, ignore, ignore, ignore),
        may_read=lambda guest, digest: False,
        tunnel=lambda stream, head: "no tunnels",
        relay_server=NoRelay(),
    )
    connections = Connections(contexts, lambda peer: pipe_address[0], Timeouts())
    transfers = Transfers(
        contexts.identity.node,
        connections,
        bench.blobstore,
        Throttle(),
        TransferHooks(ignore, arrived, ignore, ignore),
        OnlyBulk(bench.blobstore, connections, ignore),
    )
    pipe_address: list[str] = [""]
    pipe.send(Port(server.serve).address)
    while (order := pipe.recv()) is not None:
        records, address, streams = order
        transfers._connections.streams_to = lambda peer, count=streams: count  # type: ignore[method-assign, misc]
        bench.blobstore.reserve(1, [OfferItem(record) for record in records])
        if address:
            pipe_address[0] = address
            transfers.fetch(Fetch(1, records[0], ("a",)))
        else:
            server.inbox.expect("a", 1, [OfferItem(record) for record in records])
            pipe.send("expected")
    transfers.stop(5)
    server.stop(5)
    bench.blobstore.close()


class Pair:
    """A sender in this process and a receiver in a child process."""

    def __init__(self, folder: Path) -> None:
        issuer = init_identity(folder / "a", "fleet", "a", now=time.time())
        certificate = issuer.issue(begin_join(folder / "b", "b"), "b", ephemeral=False, now=time.time())
        install_identity(folder / "b", issuer.ca_pem, certificate, node="b", pin=issuer.ca_pin, now=time.time())
        contexts = IdentityContexts(issuer, clock=time.time, revocations={})
        self.bench = Bench(folder / "a")
        self.pipe, far = multiprocessing.get_context("spawn").Pipe()
        self.process = multiprocessing.get_context("spawn").Process(target=receive, args=(folder / "b", far))
        self.process.start()
        address = self.pipe.recv()
        self.server = BulkServer(
            contexts,
            self.bench.blobstore,
            Throttle(),
            Hooks(ignore, ignore, ignore, ignore),
            may_read=lambda guest, digest: False,
            tunnel=lambda stream, head: "no tunnels",
            relay_server=NoRelay(),
        )
        self.port = Port(self.server.serve)
        hooks = TransferHooks(ignore, ignore, ignore, ignore)
        connections = Connections(contexts, lambda peer: address, Timeouts())
        self.transfers = Transfers(
            contexts.identity.node,
            connections,
            self.bench.blobstore,
            Throttle(),
            hooks,
            OnlyBulk(self.bench.blobstore, connections, ignore),
        )

    def hold(self, content: bytes, name: str) -> Record:
        record = record_of(content, name)
        accepted = self.bench.blobstore.accept_bytes(content)
        if hasattr(accepted.source, "content"):
            self.bench.manifest.inline[record.digest] = content
        self.bench.manifest.leaves[record.digest] = tuple(leaves_of(content))
        return record

    def hold_file(self, path: Path, name: str) -> Record:
        """Like `hold`, but consumes a file without loading it into memory."""
        temp_file = self.bench.blobstore.temp_file()
        path.rename(temp_file)
        accepted = self.bench.blobstore.accept_temp_file(temp_file)
        assert isinstance(accepted.source, PrivateCopy)
        self.bench.manifest.places[accepted.source.place.path] = accepted.source.place
        return Record(name, 1, "a", accepted.digest, accepted.blake3, accepted.size)

    def push(self, records: list[Record]) -> tuple[float, float]:
        """Return the seconds until the receiver has published everything, and the seconds spent publishing."""
        self.pipe.send((records, "", 1))
        assert self.pipe.recv() == "expected"
        return self._timed(len(records), lambda: self.transfers.upload(Upload(1, "b", tuple(map(OfferItem, records)))))

    def fetch(self, record: Record, streams: int = 1) -> tuple[float, float]:
        return self._timed(1, lambda: self.pipe.send(([record], self.port.address, streams)))

    def _timed(self, count: int, start: Callable[[], None]) -> tuple[float, float]:
        began = time.monotonic()
        start()
        assert self.pipe.poll(GENEROUS_SECONDS)
        done, failed, published_seconds = self.pipe.recv()
        assert (done, failed) == (count, ()), failed
        return time.monotonic() - began, published_seconds

    def close(self) -> None:
        self.pipe.send(None)
        self.process.join(GENEROUS_SECONDS)
        self.transfers.stop(5)
        self.port.close()
        self.server.stop(5)
        self.bench.blobstore.close()


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    pair = Pair(tmp_path)
    yield pair
    pair.close()
    shutil.rmtree(tmp_path)


def test_one_gibibyte_pushed(pair: Pair) -> None:
    record = pair.hold(content_of(128 * MIB) * 8, "model/pushed.bin")
    total, published = pair.push([record])
    print(f"\npush of 1 GiB: {total:.2f} s ({1024 / total:.0f} MiB/s), of which publication {published:.2f} s")


def test_one_gibibyte_fetched(pair: Pair) -> None:
    record = pair.hold(content_of(128 * MIB) * 8, "model/fetched.bin")
    total, published = pair.fetch(record)
    print(f"\nfetch of 1 GiB: {total:.2f} s ({1024 / total:.0f} MiB/s), of which publication {published:.2f} s")


def test_twenty_thousand_small_artifacts_pushed(pair: Pair) -> None:
    records = [pair.hold(content_of(10 << 10, seed), f"npz/{seed % 100}/{seed}.npz") for seed in range(20_000)]
    total, published = pair.push(records)
    print(f"\npush of 20,000 x 10 KiB: {total:.2f} s ({20_000 / total:.0f}/s), of which publication {published:.2f} s")
