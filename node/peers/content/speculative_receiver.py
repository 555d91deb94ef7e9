"""Receives speculative uploads: `POST /v1/guess`, with a body of `chunk` frames (see `upload_frames`).

- `spore-keep` lists the origin's active speculative uploads. The receiver discards the others.
- `spore-guess` is the number of the upload to which the chunks belong.
- `spore-name` starts that upload. The expected artifact name identifies the kind and an older version.
- `spore-forward` lists `NUMBER=NODE` for each upload whose chunks the receiver should forward (`protocol.links.chain`).

The response has `kept`, the listed uploads that exist here; `reached`, the next chunk of each; `cut`, the uploads that
could not be forwarded; and `wait`, set while regular transfers are arriving.

A receiver forwards with `POST /v1/guess/forwarded` and `spore-origin`. Such a request only adds chunks: the origin
alone starts, renews and ends its uploads.
"""

import re
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from urllib.parse import unquote

from node.peers.content.http1 import BadHeadError, ChunkedBody, Head
from node.peers.content.stream import Stream, StreamBrokenError
from node.peers.content.upload_frames import Chunk, End, FrameReader
from protocol.chunks import CHUNK_BYTES
from protocol.links.chain import Chain
from protocol.names import is_folder, kind_in
from protocol.replication.speculative import SAMPLE_BYTES, are_alike
from protocol.values import NodeId
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.delta_base import TRIED_MAX
from storage.blobstore.direct_writes import chunk_buffer
from storage.blobstore.speculative import SpeculativeStaging
from storage.errors import StoreError

GUESS_PATH, FORWARDED_PATH = "/v1/guess", "/v1/guess/forwarded"
FORWARD, ORIGIN = "spore-forward", "spore-origin"
KEEP, GUESS, NAME = "spore-keep", "spore-guess", "spore-name"
PROBED_CHUNKS = 8  # chunks of the first request that are compared with the older version

_NUMBERS = re.compile(r"(?:\d{1,19}(?:,\d{1,19})*)?")
_SUCCESSOR = re.compile(r"(\d{1,19})=([^=]+)")


@dataclass(slots=True, eq=False)
class ForwardedFile:
    """Another node's upload, which a `SpeculativeSender` forwards from the local temp file to `successor`."""

    staging: SpeculativeStaging
    origin: NodeId
    number: int
    name: str
    successor: NodeId
    chain: Chain = field(default_factory=Chain)

    @property
    def settled(self) -> int:
        return self.staging.reached(self.origin, self.number) or 0

    def read(self, index: int, view: memoryview) -> bool:
        return self.staging.read(self.origin, self.number, index, view)


class SpeculativeReceiver:
    """Receives chunks of files that a peer is still writing.

    Server threads call `begin(origin, number, kind)` to accept an upload, which may raise StoreError and OSError, and
    `on_forward()` when there is a new file to forward.
    """

    def __init__(
        self, blobstore: BlobStore, begin: Callable[[NodeId, int, str], None], on_forward: Callable[[], None]
    ) -> None:
        self._blobstore = blobstore
        self._begin = begin
        self._on_forward = on_forward
        self._lock = threading.Lock()
        self._files: dict[tuple[NodeId, int], ForwardedFile] = {}  # one per upload in the blob store, which bounds them

    def forwarded(self) -> list[ForwardedFile]:
        """Return the uploads that this node should forward now."""
        with self._lock:
            staging = self._blobstore.speculative_uploads
            self._files = {key: file for key, file in self._files.items() if staging.reached(*key) is not None}
            return [file for file in self._files.values() if file.successor]

    def answer(self, stream: Stream, head: Head) -> dict[str, object]:
        """Store one request's chunks; return the uploads kept here. Raises BadHeadError and StreamBrokenError."""
        staging, origin = self._blobstore.speculative_uploads, head.headers.get(ORIGIN, stream.peer)
        keep, (number, *_) = _numbers(head, KEEP), _numbers(head, GUESS) or [0]
        name, cut = unquote(head.headers.get(NAME, "")), list[int]()
        if origin == stream.peer:
            staging.keep(origin, keep)
            if name:
                self._start(origin, number, name)
            cut = self._direct(origin, _successors(head))
        stream.flow()
        if self._receive(stream, origin, number, name):
            staging.drop(origin, number)
        if origin == stream.peer:
            staging.keep(origin, keep)  # receiving may have taken much of the lease
        reached = {each: at for each in keep if (at := staging.reached(origin, each)) is not None}
        wait = self._blobstore.is_receiving()
        return {"kept": list(reached), "reached": list(reached.values()), "cut": cut, "wait": wait}

    def _start(self, origin: NodeId, number: int, name: str) -> None:
        staging = self._blobstore.speculative_uploads
        with suppress(StoreError, OSError):  # the upload is then missing from `kept`
            self._begin(origin, number, kind_in(name))
        with self._lock:
            if staging.reached(origin, number) is not None:
                self._files.setdefault((origin, number), ForwardedFile(staging, origin, number, name, ""))

    def _direct(self, origin: NodeId, successors: dict[int, NodeId]) -> list[int]:
        """Set where an origin's uploads are forwarded to. Return those for which forwarding has failed."""
        failed = []
        has_changed = False
        with self._lock:
            for file in [file for file in self._files.values() if file.origin == origin]:
                successor = successors.get(file.number, "")
                if successor != file.successor:
                    self._files[origin, file.number] = replace(file, successor=successor, chain=Chain())
                    has_changed = True
                elif file.chain.has_left(successor):
                    failed.append(file.number)
        if has_changed:
            self._on_forward()
        return failed

    def _receive(self, stream: Stream, origin: NodeId, number: int, name: str) -> bool:
        """Store the chunks. Return True if most resemble an older local version, so a delta would be far cheaper."""
        frames, alike = FrameReader(ChunkedBody(stream), stream.peer), list[bool]()
        chunk = memoryview(b"")
        while not isinstance(frame := frames.next(), End):
            if not isinstance(frame, Chunk) or frame.length != CHUNK_BYTES:
                raise StreamBrokenError(f"{stream.peer} sent a speculative upload that is not whole chunks: closed")
            chunk = chunk or chunk_buffer()
            frames.read_into(chunk)
            self._blobstore.speculative_uploads.write(origin, number, frame.index, chunk)
            if name and not is_folder(name) and len(alike) < PROBED_CHUNKS:
                alike.append(self._is_as_before(name, frame.index, chunk))
        return 2 * sum(alike) > len(alike)

    def _is_as_before(self, name: str, index: int, chunk: memoryview) -> bool:
        before, middle = memoryview(bytearray(SAMPLE_BYTES)), CHUNK_BYTES // 2
        with suppress(StoreError, OSError):
            digests = islice(self._blobstore.delta_bases.digests(name), TRIED_MAX)
            older = next((blob for digest in digests if (blob := self._blobstore.open_blob(digest))), None)
            if older is not None:
                with closing(older):
                    count = older.read_into(before, index * CHUNK_BYTES + middle)
                return are_alike(bytes(before[:count]), bytes(chunk[middle : middle + SAMPLE_BYTES]))
        return False


def _numbers(head: Head, header: str) -> list[int]:
    listed = head.headers.get(header, "")
    if not _NUMBERS.fullmatch(listed):
        raise BadHeadError(f"{header} is not a list of numbers")
    return [int(number) for number in listed.split(",") if number]


def _successors(head: Head) -> dict[int, NodeId]:
    successors = {}
    for entry in filter(None, head.headers.get(FORWARD, "").split(",")):
        match = _SUCCESSOR.fullmatch(entry)
        if not match:
            raise BadHeadError(f"{FORWARD} is not a list of NUMBER=NODE")
        successors[int(match[1])] = match[2]
    return successors
