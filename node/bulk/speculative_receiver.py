"""Receives speculative uploads: `POST /v1/guess`, with a body of `chunk` frames (see `upload_frames`).

- `spore-keep` lists the origin's active speculative uploads. The receiver discards the others.
- `spore-guess` is the number of the upload to which the chunks belong.
- `spore-name` starts that upload. The expected artifact name identifies the kind and an older version.

The response has `kept`, the listed uploads that exist here, and `wait`, set while regular transfers are arriving.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import islice
from urllib.parse import unquote

from node.bulk.http1 import BadHeadError, ChunkedBody, Head
from node.bulk.stream import Stream, StreamBrokenError
from node.bulk.upload_frames import Chunk, End, FrameReader
from protocol.chunks import CHUNK_BYTES
from protocol.names import is_folder, kind_in
from protocol.replication.speculative import SAMPLE_BYTES, are_alike
from protocol.values import NodeId
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.delta_base import TRIED_MAX
from storage.blobstore.direct_writes import chunk_buffer
from storage.errors import StoreError

GUESS_PATH = "/v1/guess"
KEEP, GUESS, NAME = "spore-keep", "spore-guess", "spore-name"
PROBED_CHUNKS = 8  # chunks of the first request that are compared with the older version

_NUMBERS = re.compile(r"(?:\d{1,19}(?:,\d{1,19})*)?")


class SpeculativeReceiver:
    """Receives chunks of files that a peer is still writing.

    Server threads call `begin(origin, number, kind)` to accept an upload. It may raise StoreError and OSError.
    """

    def __init__(self, blobstore: BlobStore, begin: Callable[[NodeId, int, str], None]) -> None:
        self._blobstore = blobstore
        self._begin = begin

    def answer(self, stream: Stream, head: Head) -> dict[str, object]:
        """Store one request's chunks; return the uploads kept here. Raises BadHeadError and StreamBrokenError."""
        speculative_uploads, origin = self._blobstore.speculative_uploads, stream.peer
        keep, (number, *_) = _numbers(head, KEEP), _numbers(head, GUESS) or [0]
        speculative_uploads.keep(origin, keep)
        name = unquote(head.headers.get(NAME, ""))
        if name:
            with suppress(StoreError, OSError):  # the upload is then missing from `kept`
                self._begin(origin, number, kind_in(name))
        stream.flow()
        if self._receive(stream, number, name):
            keep = [each for each in keep if each != number]
        return {"kept": speculative_uploads.keep(origin, keep), "wait": self._blobstore.is_receiving()}

    def _receive(self, stream: Stream, number: int, name: str) -> bool:
        """Store the chunks. Return True if most resemble an older local version, so a delta would be far cheaper."""
        frames, alike = FrameReader(ChunkedBody(stream), stream.peer), list[bool]()
        chunk = memoryview(b"")
        while not isinstance(frame := frames.next(), End):
            if not isinstance(frame, Chunk) or frame.length != CHUNK_BYTES:
                raise StreamBrokenError(f"{stream.peer} sent a speculative upload that is not whole chunks: closed")
            chunk = chunk or chunk_buffer()
            frames.read_into(chunk)
            self._blobstore.speculative_uploads.write(stream.peer, number, frame.index, chunk)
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
