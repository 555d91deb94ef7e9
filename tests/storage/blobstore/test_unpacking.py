"""Extracting a directory artifact's files while its chunks are still arriving."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from protocol.chunks import CHUNK_BYTES
from protocol.values import OfferItem, Record
from storage.archive import tree
from storage.blobstore.partials import ChunkedPartial
from tests.support.disks.blobstores import Bench, chunks_of, hashed, record_of, some_bytes
from tests.support.disks.folders import NAME, PATH, read_folder, write_folder
from tests.support.disks.folders import record_of as folder_record_of

FILES = {f"{number % 7}/{number}.npz": some_bytes(number * 1_777 % 150_000, number) for number in range(60)}
FILES["empty"] = b""
LARGE = {"model.bin": some_bytes(2 * CHUNK_BYTES, 9)}


@pytest.fixture
def receiver(tmp_path: Path) -> Bench:
    return Bench(tmp_path / "receiver")


def sent(tmp_path: Path, contents: dict[str, bytes]) -> tuple[Record, bytes]:
    """Return the record and the archive of a directory on another node."""
    origin = Bench(tmp_path / "origin", node="origin")
    write_folder(origin.root / PATH, contents)
    accepted = origin.blobstore.accept_folder(PATH)
    assert accepted.place is not None
    origin.manifest.places[PATH] = accepted.place
    return folder_record_of(accepted), origin.read(accepted.digest) or b""


def begun(receiver: Bench, record: Record, archive: bytes) -> ChunkedPartial:
    """Return a partial that has received its listing."""
    assert receiver.blobstore.reserve(1, [OfferItem(record)]).refused == ("",)
    partial = receiver.blobstore.partial(record)
    assert isinstance(partial, ChunkedPartial)
    receiver.blobstore.unpack(partial)
    partial.set_leaves(hashed(archive)[2])
    chunks = chunks_of(archive)
    asked = []
    while first := partial.ask_first():
        asked += range(first[0].first, first[0].first + first[0].count)
        partial.write_chunk(asked[-1], chunks[asked[-1]])
    assert asked == [len(chunks) - 1]
    return partial


def temp_files(bench: Bench) -> list[Path]:
    return sorted(path for path in (bench.store.own / "folders").glob("draft-*") if path.is_dir())


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(5))
def test_chunks_in_any_order_from_several_threads_make_the_folder(tmp_path: Path, receiver: Bench, seed: int) -> None:
    record, archive = sent(tmp_path, FILES | LARGE)
    partial, chunks = begun(receiver, record, archive), chunks_of(archive)
    order = Random(seed).sample(range(len(chunks)), len(chunks))
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda index: partial.write_chunk(index, chunks[index]), order))
    (temp_file,) = temp_files(receiver)
    made = read_folder(temp_file)
    assert made.items() <= FILES.items()
    assert len(made) >= len(FILES) - len(chunks)  # at most one file crosses each chunk boundary
    partial.close()
    assert receiver.publish(record, PATH).failed == ()
    assert read_folder(receiver.root / PATH) == FILES | LARGE
    assert receiver.read(record.digest) == archive
    assert (temp_files(receiver), receiver.staged()) == ([], [])


def test_an_abandoned_transfer_leaves_no_extracted_files(tmp_path: Path, receiver: Bench) -> None:
    record, archive = sent(tmp_path, FILES)
    partial = begun(receiver, record, archive)
    partial.write_chunk(0, chunks_of(archive)[0])
    assert temp_files(receiver) != []
    partial.close()
    for thread in [thread for thread in threading.enumerate() if thread.name == "discard"]:
        thread.join()
    assert temp_files(receiver) == []


def test_a_disk_failure_during_early_extraction_does_not_prevent_publication(
    tmp_path: Path, receiver: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    record, archive = sent(tmp_path, FILES)
    partial, chunks = begun(receiver, record, archive), chunks_of(archive)
    with monkeypatch.context() as patch:
        patch.setattr(tree, "_write", lambda fd, content: (_ for _ in ()).throw(OSError(5, "Input/output error")))
        partial.write_chunk(0, chunks[0])
    for index, chunk in enumerate(chunks):
        partial.write_chunk(index, chunk)
    partial.close()
    assert receiver.publish(record, PATH).failed == ()
    assert read_folder(receiver.root / PATH) == FILES


def test_an_invalid_archive_is_rejected_at_publication(receiver: Bench) -> None:
    content = some_bytes(3 * CHUNK_BYTES)
    record = record_of(content, NAME)
    partial = begun(receiver, record, content)
    for index, chunk in enumerate(chunks_of(content)):
        partial.write_chunk(index, chunk)
    partial.close()
    ((_, why),) = receiver.publish(record, PATH).failed
    assert "these are not the bytes of a folder" in why
    assert temp_files(receiver) == []
