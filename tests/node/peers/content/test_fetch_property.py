"""Any interleaving of sources, failures and restarts ends with the right bytes or a clear failure.

hypothesis scripts each connection to the fake sources. Staging, chunk maps, deltas and publishing are real and use a
real disk. A restart discards everything that is not on the disk.
"""

import json
import shutil
import tempfile
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from node.peers.content.block_delta import _RUN, hints_length, runs_length
from node.peers.content.breakers import CircuitBreakers
from node.peers.content.client import CircuitOpenError, Connections, Job
from node.peers.content.fetcher import Fetcher
from node.peers.content.http1 import Head
from node.peers.content.progress import Meter
from node.peers.content.speeds import Speeds
from node.peers.content.stream import StreamBrokenError, Timeouts
from node.peers.content.xor_delta import XorDeltaWriter
from protocol.chunks import CHUNK_BYTES, chunk_count, chunk_length
from protocol.links.block_delta import BLOCK_BYTES, block_hints
from protocol.values import ChunkRange, Digest, OfferItem
from storage.blobstore.blobs import InlineBlob
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench, hashed, record_of, some_bytes

NEW_BYTES = 3 * CHUNK_BYTES + 5_000
NEW = some_bytes(NEW_BYTES, seed=1)
OLD = bytes(NEW[:CHUNK_BYTES]) + some_bytes(CHUNK_BYTES, seed=2) + NEW[2 * CHUNK_BYTES : 3 * CHUNK_BYTES - 4096]
NAME = "checkpoint/step"
RECORD = record_of(NEW, NAME, hlc=2)
LEAVES = hashed(NEW)[2]
DISKS_FULL = 28  # ENOSPC

# The behaviours of a connection. The number is the byte offset at which the fault occurs.
HONEST, DIES, LIES, REFUSES, UNREACHABLE, SHORT = "honest", "dies", "lies", "refuses", "unreachable", "short"


@dataclass(frozen=True)
class Deed:
    """The scripted behaviour of one connection."""

    what: str
    at: int = 0


class FakeStream:
    """Returns the bytes of a response until the scripted fault."""

    def __init__(self, peer: str, deed: Deed) -> None:
        self.peer, self.deed = peer, deed
        self.timeouts = Timeouts()
        self.answer = memoryview(b"")
        self.sent = 0
        self.asked = b""

    def read_into(self, view: memoryview) -> None:
        piece = bytearray(self.answer[: len(view)])
        self.answer = self.answer[len(view) :]
        first, self.sent = self.sent, self.sent + len(piece)
        if first <= self.deed.at < self.sent:
            if self.deed.what == DIES:
                raise StreamBrokenError(f"{self.peer} closed the connection")
            if self.deed.what == LIES:
                piece[self.deed.at - first] ^= 0xFF
        view[: len(piece)] = piece

    def read(self, count: int) -> bytes:
        content = bytearray(count)
        self.read_into(memoryview(content))
        return bytes(content)

    def readline(self, bytes_max: int) -> bytes:
        line = bytearray(bytes(self.answer[: bytes_max + 2]).find(b"\n") + 1)
        self.read_into(memoryview(line))
        if not line.endswith(b"\r\n"):
            raise StreamBrokenError(f"{self.peer} sent no line")
        return bytes(line[:-2])

    def send(self, payload: bytes) -> None:
        self.asked = bytes(payload)

    def close(self) -> None: ...

    def abort(self) -> None: ...


class FakeConnection:
    """Responds like a holder of NEW."""

    reused = False

    closes = False

    def __init__(self, peer: str, deed: Deed) -> None:
        self.peer = peer
        self.stream = FakeStream(peer, deed)
        self._path = ""

    def get(self, path: str, headers: dict[str, str]) -> Head:
        if self.stream.deed.what == REFUSES:
            return self._answers(404, json.dumps({"error": "it is not here"}).encode())
        if path.startswith("/v1/chunks/"):
            return self._answers(200, b"".join(LEAVES))
        if path.startswith("/v1/difference/"):
            return self._difference(path)
        if path.startswith("/v1/blocks/"):
            first, count = (int(part.partition("=")[2]) for part in path.partition("?")[2].split("&"))
            pieces = [self._chunk(index) for index in range(first, first + count)]
            hints = b"".join(map(block_hints, pieces))
            assert len(hints) == hints_length(NEW_BYTES, first, count)
            return self._answers(200, hints)
        first, _, last = headers["Range"].removeprefix("bytes=").partition("-")
        body = NEW[int(first) : int(last) + 1]
        return self._answers(206, body, f"bytes {first}-{last}/{NEW_BYTES}")

    def _difference(self, path: str) -> Head:
        """Serve an XOR delta. One of the sources lacks the base."""
        if self.peer == "x":
            return self._answers(404, b"{}")
        run = ChunkRange(*(int(part.partition("=")[2]) for part in path.partition("?")[2].split("&")[:2]))
        body = bytearray()
        stream: Any = SimpleNamespace(send=lambda payload, pace=None: body.extend(payload))
        XorDeltaWriter(stream).send(InlineBlob(NEW), InlineBlob(OLD), run, 70, int)
        return self._answers(200, bytes(body))

    def send_request(self, method: str, path: str, headers: dict[str, str]) -> None:
        assert method == "POST"

    def read_response(self, within_seconds: float) -> Head:
        runs = list(_RUN.iter_unpack(self.stream.asked))
        body = b"".join(NEW[first * BLOCK_BYTES : (first + count) * BLOCK_BYTES] for first, count in runs)
        assert len(body) == runs_length(NEW_BYTES, runs)
        return self._answers(200, body)

    def read_error(self, head: Head) -> str:
        return f"{self.peer} answered {head.status}"

    def _answers(self, status: int, body: bytes, content_range: str = "") -> Head:
        self.stream.answer = memoryview(body)
        length = len(body) - (self.stream.deed.what == SHORT)
        return Head(f"HTTP/1.1 {status} x", {"content-length": str(length), "content-range": content_range})

    def _chunk(self, index: int) -> bytes:
        return NEW[index * CHUNK_BYTES : index * CHUNK_BYTES + chunk_length(NEW_BYTES, index)]


@dataclass
class FakeConnections:
    """Each connection to a source uses its next script. After the last, the source is unreachable."""

    deeds: dict[str, deque[Deed]]
    breakers: CircuitBreakers
    streams: int
    speeds: Speeds = field(default_factory=Speeds)

    request = Connections.request

    def take(self, peer: str, job: Job, fresh: bool = False) -> Any:
        job.raise_if_cancelled()
        if not fresh and (why := self.breakers.admits(peer, "p2p_http")):
            raise CircuitOpenError(why)
        deeds = self.deeds[peer]
        deed = deeds.popleft() if deeds else Deed(UNREACHABLE)
        if deed.what == UNREACHABLE:
            raise StreamBrokenError(f"{peer} cannot be reached")
        return FakeConnection(peer, deed)

    def give_back(self, connection: FakeConnection, job: Job) -> None: ...

    def drop(self, connection: FakeConnection, job: Job) -> None: ...

    def streams_to(self, peer: str) -> int:
        return self.streams

    def succeeded(self, peer: str) -> None:
        self.breakers.succeeded(peer, "p2p_http")

    def failed(self, peer: str, why: str) -> None:
        self.breakers.failed(peer, "p2p_http", why)


class FullDisk(FileLayer):
    """Fails with ENOSPC after a given number of `pwrite` calls."""

    def __init__(self, writes: int) -> None:
        self.left = writes

    def pwrite(self, fd: int, payload: Any, offset: int) -> int:
        self.left -= 1
        if self.left < 0:
            raise OSError(DISKS_FULL, "No space left on device")
        return super().pwrite(fd, payload, offset)


deeds = st.builds(
    Deed,
    st.sampled_from([HONEST, HONEST, DIES, LIES, REFUSES, UNREACHABLE, SHORT]),
    st.integers(0, NEW_BYTES) | st.integers(0, 200),
)
lives = st.lists(
    st.tuples(
        st.dictionaries(st.sampled_from("xyz"), st.lists(deeds, max_size=4), min_size=1, max_size=3),
        st.integers(1, 3),  # streams to each source
        st.none() | st.integers(0, 12),  # writes until the disk is full
    ),
    min_size=1,
    max_size=3,
)


class Life:
    """One run of the receiver. Only the files on its disk survive it."""

    def __init__(self, folder: Path, has_older: bool, files: FileLayer) -> None:
        self.bench = Bench(folder, files)
        if has_older:
            digest, _, leaves = hashed(OLD)
            place = self.bench.blobstore.accept_file("older")
            self.bench.manifest.places["older"] = place.place  # type: ignore[assignment]
            self.bench.manifest.leaves[digest] = tuple(leaves)
            self.bench.manifest.versions[NAME] = (digest,)
        self.blamed: list[str] = []

    def fetch(self, sources: dict[str, list[Deed]], streams: int) -> str:
        ((refusal,),) = (self.bench.blobstore.reserve(1, [OfferItem(RECORD)]).refused,)
        if refusal:
            return refusal
        connections = FakeConnections(
            {peer: deque(known) for peer, known in sources.items()}, CircuitBreakers(), streams
        )
        told: Callable[[str, Digest, str], None] = lambda peer, digest, why: self.blamed.append(peer)  # noqa: E731
        meter = Meter(1, "x", "fetch", RECORD.size)
        return Fetcher(RECORD, tuple(sources), self.bench.blobstore, connections, meter, Job(), told, {}).run()  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.system
@given(lives, st.booleans())
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_published_bytes_are_correct_after_any_source_disk_and_restart_faults(
    story: list[tuple[dict[str, list[Deed]], int, int | None]], has_older: bool
) -> None:
    folder = Path(tempfile.mkdtemp(prefix="spore-fetch-"))
    try:
        (folder / "files").mkdir()
        if has_older:
            (folder / "files/older").write_bytes(OLD)
        for sources, streams, writes in story:
            life = Life(folder, has_older, FileLayer())
            life.bench.files.pwrite = (FullDisk(writes) if writes is not None else FileLayer()).pwrite  # type: ignore[method-assign]
            why = life.fetch(sources, streams)
            outcome = life.bench.publish(RECORD, "step")
            final = folder / "files/step"
            assert bool(why) == bool(outcome.failed)
            assert final.exists() == (not why)
            if not why:
                assert final.read_bytes() == NEW
                return
            assert "unexpected" not in why
            liars = {peer for peer, known in sources.items() if any(deed.what in (LIES, SHORT) for deed in known)}
            assert set(life.blamed) <= liars  # no source is blamed for another's data or for the local base
        # The last run has an honest source and enough space, so it must succeed.
        life = Life(folder, has_older, FileLayer())
        assert life.fetch({"w": [Deed(HONEST)] * 9}, 1) == ""
        assert life.bench.publish(RECORD, "step").failed == ()
        assert (folder / "files/step").read_bytes() == NEW
        assert chunk_count(NEW_BYTES) == len(LEAVES)
    finally:
        shutil.rmtree(folder)
