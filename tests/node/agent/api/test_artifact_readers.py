"""Every form of an artifact is read through the same functions, which close it and report damage alike."""

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from blake3 import blake3

from node.agent.api.artifacts import hash_or_close, open_directory, read_span, stream_and_close
from node.agent.api.live_reader import SnapshotCopy
from node.base.ipc.errors import ApiError
from protocol.chunks import CHUNK_BYTES
from protocol.errors import Code
from storage.portable.sources import Archive
from storage.segments.format import SegmentError
from tests.support.core.cores import record
from tests.support.disks.trees import write

CONTENT = bytes(range(251)) * (CHUNK_BYTES // 100)


class InMemory:
    def __init__(self, content: bytes = CONTENT) -> None:
        self.content = content
        self.size = len(content)
        self.is_closed = False

    async def read_into(self, view: memoryview, offset: int) -> int:
        piece = self.content[offset : offset + len(view)]
        view[: len(piece)] = piece
        return len(piece)

    def close(self) -> None:
        self.is_closed = True


def test_a_response_has_exactly_its_ranges_and_closes_the_artifact() -> None:
    reader = InMemory()
    spans = [(0, 0), (3, CHUNK_BYTES + 9), (CHUNK_BYTES + 20, len(CONTENT))]

    async def received() -> bytes:
        return b"".join([bytes(block) async for block in stream_and_close(reader, spans)])

    assert asyncio.run(hash_or_close(reader, (5, len(CONTENT)))) == blake3(CONTENT[5:]).hexdigest()
    assert not reader.is_closed
    assert asyncio.run(received()) == b"".join(CONTENT[start:end] for start, end in spans)
    assert reader.is_closed


def test_a_file_that_ends_beyond_its_archive_is_an_error_and_no_endless_loop() -> None:
    reader = InMemory()
    with pytest.raises(ApiError) as failure:
        asyncio.run(hash_or_close(reader, (len(CONTENT) - 1, len(CONTENT) + 1)))
    assert (failure.value.code, reader.is_closed) == (Code.DATA_DAMAGED, True)


def test_a_failed_read_of_a_range_has_the_segments_verified() -> None:
    segments = Mock(verify=AsyncMock())
    copy = SnapshotCopy(segments, Mock(read_into=Mock(side_effect=SegmentError("a page is damaged"))))
    with pytest.raises(ApiError):
        asyncio.run(copy.read_into(memoryview(bytearray(1)), 0))
    segments.verify.assert_awaited_once()


def test_a_directory_is_listed_and_read_through_the_verifying_reader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path / "a" / "weights", CONTENT)
    reader = InMemory(b"".join(Archive(tmp_path).blocks()))
    monkeypatch.setattr("node.agent.api.artifacts.open_copy", AsyncMock(return_value=reader))
    archive = replace(record("file/step/", 1), size=reader.size)
    _, layout = asyncio.run(open_directory(Mock(), archive))
    assert [entry.path for entry in layout.listing.entries] == ["a/weights"]
    span = (layout.contents[0], layout.contents[0] + len(CONTENT))
    assert asyncio.run(read_span(reader, span)) == CONTENT
