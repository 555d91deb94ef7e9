"""After a power loss at any operation, the store keeps its guarantees and every named file is complete.

A recording file layer journals the operations. Each state that the journal permits is written to a directory and opened
with a new blob store. Files that existed before the recording count as durable.
"""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from protocol.chunks import CHUNK_BYTES
from protocol.effects import PrivateCopy, Publication, Referenced
from protocol.values import OfferItem, Record
from storage.blobstore.publication import SYNC_EACH_MAX
from storage.blobstore.store import open_store
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench, chunks_of, hashed, record_of, some_bytes
from tests.support.disks.recording import CrashState, RecordingFiles, crash_states

KEPT = some_bytes(70_000)
OLD, NEW = some_bytes(80_000, 1), some_bytes(90_000, 2)
TWO = some_bytes(CHUNK_BYTES + 700)
PATH = "models/best.pth"
SEEDS = 4


class PlainRecordingFiles(RecordingFiles):
    """A recorder on a file system without reflink, so that the journal is the same on every machine."""

    def reflink(self, source_fd: int, target_fd: int) -> None:
        raise OSError(95, "no reflink here")


def _after(folder: Path, recorder: RecordingFiles) -> Iterator[tuple[CrashState, Bench]]:
    """Yield every possible state after a crash, with a blob store opened on it."""
    for number, state in enumerate(crash_states(recorder, random_seeds=SEEDS)):
        laid = state.write_to(folder / "after" / str(number))
        bench = Bench(laid)
        bench.blobstore.sweep()
        yield state, bench
        bench.blobstore.close()
        shutil.rmtree(laid)


def _assert_files_complete(bench: Bench, good: dict[str, tuple[bytes, ...]], why: str) -> None:
    """Assert that every file at a final path or in `versions/` is complete."""
    for path, contents in good.items():
        if (bench.root / path).exists():
            assert (bench.root / path).read_bytes() in contents, why
    for path_ in bench.store.versions.iterdir():
        assert hashed(path_.read_bytes())[0].hex() == path_.name.partition("+")[0], why


def _recorded(tmp_path: Path, prepare: Callable[[Bench], object] = lambda bench: None) -> tuple[Bench, RecordingFiles]:
    """Return a blob store whose operations are recorded from now on. The work of `prepare` is durable."""
    before = Bench(tmp_path / "disk")
    prepare(before)
    before.blobstore.close()
    recorder = PlainRecordingFiles(tmp_path / "disk")
    return Bench(tmp_path / "disk", recorder, before.manifest), recorder


@pytest.mark.costly
def test_a_new_store_keeps_its_uuid(tmp_path: Path) -> None:
    (tmp_path / "disk/files").mkdir(parents=True)
    recorder = RecordingFiles(tmp_path / "disk")
    promised = open_store(tmp_path / "disk/files", "here", recorder).uuid
    recorder.mark("opened")
    for number, state in enumerate(crash_states(recorder, random_seeds=SEEDS)):
        laid = state.write_to(tmp_path / "after" / str(number))
        found = open_store(laid / "files", "here", FileLayer()).uuid
        assert found == promised or not state.marks, state.why


@pytest.mark.costly
@pytest.mark.parametrize("how", ["file", "bytes", "snapshot"])
def test_ingested_content_survives(tmp_path: Path, how: str) -> None:
    bench, recorder = _recorded(tmp_path, lambda bench: bench.write(PATH, KEPT))
    if how == "file":
        accepted = bench.blobstore.accept_file(PATH)
    elif how == "bytes":
        accepted = bench.blobstore.accept_stream([KEPT[:30_000], KEPT[30_000:]])
    else:
        temp_file = bench.blobstore.temp_file()
        fd = recorder.open(temp_file, 0o102)
        recorder.write(fd, KEPT)
        recorder.close(fd)
        accepted = bench.blobstore.accept_temp_file(temp_file)
    recorder.mark("accepted")
    assert isinstance(accepted.source, PrivateCopy)
    for state, after in _after(tmp_path, recorder):
        _assert_files_complete(after, {PATH: (KEPT,)}, state.why)
        assert (after.root / PATH).read_bytes() == KEPT, state.why
        if state.marks:
            assert (after.root / accepted.source.place.path).read_bytes() == KEPT, state.why
        assert isinstance(after.blobstore.accept_bytes(KEPT).source, PrivateCopy), state.why


@pytest.mark.costly
def test_a_file_ingested_by_reference_survives_its_deletion(tmp_path: Path) -> None:
    bench, recorder = _recorded(tmp_path, lambda bench: bench.write(PATH, KEPT))
    accepted = bench.blobstore.accept_file(PATH, copy_max_bytes=0)
    assert isinstance(accepted.source, Referenced)
    recorder.mark("accepted")
    recorder.unlink(bench.root / PATH)  # the trainer rotates its checkpoints
    recorder.fsync_dir((bench.root / PATH).parent)
    for state, after in _after(tmp_path, recorder):
        _assert_files_complete(after, {PATH: (KEPT,)}, state.why)
        if state.marks:
            assert (after.root / accepted.source.place.path).read_bytes() == KEPT, state.why


@pytest.mark.costly
def test_the_chunk_map_never_lists_a_missing_chunk(tmp_path: Path) -> None:
    bench, recorder = _recorded(tmp_path)
    record = record_of(TWO)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(TWO)[2])
    partial.write_chunk(1, chunks_of(TWO)[1])
    partial.mark()  # type: ignore[attr-defined]
    recorder.mark("marked")
    partial.write_chunk(0, chunks_of(TWO)[0])
    partial.mark()  # type: ignore[attr-defined]
    recorder.mark("complete")
    partial.close()
    for state, after in _after(tmp_path, recorder):
        present = _present(after, record)
        _are_right(after, record, present, state.why)
        assert len(state.marks) < 1 or 1 in present, state.why
        assert len(state.marks) < 2 or present == {0, 1}, state.why
        after.arrive(TWO, record)
        assert after.publish(record).done, state.why
        assert (after.root / PATH).read_bytes() == TWO, state.why


@pytest.mark.costly
def test_a_stale_map_never_describes_a_new_file(tmp_path: Path) -> None:
    record = record_of(TWO)
    bench, recorder = _recorded(tmp_path)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(TWO)[2])
    for index in (1, 0):
        partial.write_chunk(index, chunks_of(TWO)[index])
        partial.mark()  # type: ignore[attr-defined]
    partial.close()
    [(_, place)] = bench.publish(record).done
    bench.blobstore.unlink([place])
    bench.manifest.places.clear()
    recorder.mark("removed")
    bench.blobstore.reserve(2, [OfferItem(record)])
    again = bench.blobstore.partial(record)
    again.set_leaves(hashed(TWO)[2])
    again.write_chunk(1, chunks_of(TWO)[1])
    again.mark()  # type: ignore[attr-defined]
    for state, after in _after(tmp_path, recorder):
        _are_right(after, record, _present(after, record), state.why)
        assert not state.marks or not (after.root / PATH).exists(), state.why
    again.close()
    bench.blobstore.close()


def _present(bench: Bench, record: Record) -> set[int]:
    assert bench.blobstore.reserve(1, [OfferItem(record)]).refused == ("",)
    partial = bench.blobstore.partial(record)
    missing = {index for stripe in partial.missing() for index in range(stripe.first, stripe.first + stripe.count)}
    partial.close()
    return {0, 1} - missing


def _are_right(bench: Bench, record: Record, present: set[int], why: str) -> None:
    staged = (bench.store.staging / record.digest.hex()).read_bytes()
    for index in sorted(present):
        assert chunks_of(staged)[index] == chunks_of(TWO)[index], why


@pytest.mark.costly
@pytest.mark.parametrize("content", [NEW, TWO], ids=["small", "chunked"])
def test_replacing_a_version_loses_neither_the_old_nor_the_new_one(tmp_path: Path, content: bytes) -> None:
    old, new = record_of(OLD, hlc=1), record_of(content, hlc=2)
    bench, recorder = _recorded(tmp_path, lambda bench: bench.publish(bench.arrive(OLD, old)))
    bench.arrive(content, new)
    outcome = bench.publish(new)
    assert outcome.moved
    recorder.mark("published")
    kept = Path(outcome.moved[0][1].path)
    for state, after in _after(tmp_path, recorder):
        _assert_files_complete(after, {PATH: (OLD, content)}, state.why)
        current = (after.root / PATH).read_bytes()
        old_is_kept = (after.root / kept).exists()  # and complete, as checked above
        assert current == OLD or old_is_kept, state.why
        if state.marks:
            assert current == content, state.why
            assert old_is_kept, state.why


@pytest.mark.slow
@pytest.mark.system
def test_many_files_published_at_once_are_all_there(tmp_path: Path) -> None:
    bench, recorder = _recorded(tmp_path)
    contents = [some_bytes(600, n) for n in range(SYNC_EACH_MAX + 2)]
    records = [record_of(content, f"npz/{n}") for n, content in enumerate(contents)]
    paths = [f"training/{n % 2}/{n}" for n in range(len(records))]
    bench.blobstore.arrive_small(list(zip(records, contents, strict=True)))
    outcome = bench.blobstore.publish([Publication(r, p) for r, p in zip(records, paths, strict=True)])
    assert outcome.failed == ()
    recorder.mark("published")
    for state, after in _after(tmp_path, recorder):
        _assert_files_complete(after, {p: (c,) for p, c in zip(paths, contents, strict=True)}, state.why)
        there = [(after.root / path).exists() for path in paths]
        assert all(there) or not state.marks, state.why
        if not all(there):
            rest = [n for n, here in enumerate(there) if not here]
            assert after.blobstore.arrive_small([(records[n], contents[n]) for n in rest]) == [], state.why
            again = after.blobstore.publish([Publication(records[n], paths[n]) for n in rest])
            assert again.failed == (), state.why


def test_unlinked_files_stay_deleted_and_others_survive(tmp_path: Path) -> None:
    old, new = record_of(OLD), record_of(NEW)

    def prepare(bench: Bench) -> None:
        bench.publish(bench.arrive(OLD, old), "models/a")
        bench.publish(bench.arrive(NEW, new), None)

    bench, recorder = _recorded(tmp_path, prepare)
    assert bench.blobstore.unlink([bench.manifest.places["models/a"]]) == ()
    recorder.mark("unlinked")
    for state, after in _after(tmp_path, recorder):
        _assert_files_complete(after, {"models/a": (OLD,)}, state.why)
        assert not state.marks or not (after.root / "models/a").exists(), state.why
        assert (after.root / bench.store.private_path(new.digest)).read_bytes() == NEW, state.why
