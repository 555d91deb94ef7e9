"""Directories of many files that are stored as one archive file, and extracted later."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.chunks import CHUNK_BYTES
from protocol.values import MANY_FILES_MARK, OfferItem, Record
from storage.archive.layout import Layout, Listing
from storage.archive.tree import check_archive
from storage.blobstore import stored_archives
from storage.blobstore.access import folder_umask_meta
from storage.blobstore.trash import Dropped, TrashReason
from storage.errors import WrongBytesError
from storage.portable.headers import ZEROS, Entry
from storage.portable.sources import Archive
from tests.support.blobstores import Bench, chunks_of, hashed, some_bytes
from tests.support.folders import NAME, PATH, read_folder, record_of, write_folder

FILES = {f"{number % 3}/{number:02}.npz": some_bytes(100_001, number) for number in range(40)}
RESIZED = FILES | {"0/00.npz": b"shorter"}


@pytest.fixture(autouse=True)
def few_are_many() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stored_archives, "ENTRIES_MIN", len(FILES))
        yield


@pytest.fixture
def origin(tmp_path: Path) -> Bench:
    return Bench(tmp_path / "origin", node="origin")


@pytest.fixture
def holder(tmp_path: Path) -> Bench:
    return Bench(tmp_path / "holder")


def put(origin: Bench, files: dict[str, bytes], hlc: int = 1) -> tuple[Record, bytes]:
    archive = b"".join(Archive(write_folder(origin.root.parent / f"source-{hlc}", files)).blocks())
    accepted = origin.blobstore.accept_archive([archive])
    origin.manifest.places[accepted.source.place.path] = accepted.source.place
    origin.blobstore.unpin(accepted.source.place)
    return record_of(accepted, hlc=hlc), archive


def stored_files(bench: Bench) -> list[Path]:
    return [path for folder in ("versions", "folders") for path in (bench.store.own / folder).rglob("*")]


def test_origin_and_holder_store_one_file_and_extract_it_later(origin: Bench, holder: Bench) -> None:
    record, archive = put(origin, FILES)
    assert MANY_FILES_MARK in record.meta
    assert holder.publish(holder.arrive(archive, record), None).failed == ()
    for bench in (origin, holder):
        assert [path.read_bytes() for path in stored_files(bench)] == [archive]
        assert bench.publish(record, PATH).failed == ()
        assert read_folder(bench.root / PATH) == FILES


def test_a_directory_of_fewer_files_is_extracted_at_once(origin: Bench) -> None:
    record, _ = put(origin, dict(list(FILES.items())[1:]))
    assert MANY_FILES_MARK not in record.meta
    assert [place.path[-1] for place in origin.manifest.places.values()] == ["/"]


def test_an_archive_that_no_node_could_extract_is_refused(origin: Bench, holder: Bench) -> None:
    _, archive = put(origin, FILES)
    with pytest.raises(WrongBytesError, match="does not match"):
        holder.blobstore.accept_archive([archive.replace(b"1/07.npz\0", b"1/0x.npz\0", 1)])
    assert (stored_files(holder), holder.staged()) == ([], [])


class InMemory(bytes):
    def read(self, size: int, offset: int) -> bytes:
        return self[offset : offset + size]


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.lists(st.integers(0, 1_100), min_size=1, max_size=4), st.sampled_from(["a", "é", "n" * 120]), st.data())
def test_only_the_content_of_files_may_differ_from_the_layout(sizes: list[int], stem: str, data: st.DataObject) -> None:
    layout = Layout(Listing(tuple(Entry(f"{stem}{number}", 0o644, size) for number, size in enumerate(sizes))))
    members = (layout.before(index) + bytes(size) + ZEROS[: -size % len(ZEROS)] for index, size in enumerate(sizes))
    archive = bytearray(b"".join(members) + layout.end)
    index = data.draw(st.integers(0, len(sizes) - 1))
    at = data.draw(st.integers(0, len(archive) - 1) | st.just(layout.contents[index] + sizes[index]))
    archive[at] ^= 1
    if any(begin <= at < begin + size for begin, size in zip(layout.contents, sizes, strict=True)):
        check_archive(InMemory(archive), layout, len(archive))
    else:
        with pytest.raises(WrongBytesError):
            check_archive(InMemory(archive), layout, len(archive))


def test_the_archive_stays_the_only_copy_if_a_user_has_the_path(origin: Bench) -> None:
    record, archive = put(origin, FILES)
    origin.write(f"{PATH}mine", b"a user's")
    ((_, place),) = origin.publish(record, PATH).done
    assert stored_files(origin) == [origin.root / place.path]
    assert (origin.read(record.digest), read_folder(origin.root / PATH)) == (archive, {"mine": b"a user's"})


def test_a_late_extraction_does_not_replace_a_newer_version(origin: Bench) -> None:
    (older, archive), (newer, _) = put(origin, FILES), put(origin, RESIZED, 2)
    origin.manifest.versions[NAME] = (newer.digest, older.digest)
    origin.publish(newer, PATH)
    assert origin.publish(older, PATH).failed == ()
    assert (read_folder(origin.root / PATH), origin.read(older.digest)) == (RESIZED, archive)


def test_a_deleted_archive_can_be_read_from_the_trash(origin: Bench) -> None:
    record, archive = put(origin, FILES)
    (place,) = origin.manifest.places.values()
    origin.manifest.places.clear()
    assert origin.blobstore.unlink([place], [Dropped(record, TrashReason.DELETED)]) == ()
    with closing(origin.blobstore.open_trashed(record.digest)) as blob:
        blob.read_into(memoryview(content := bytearray(blob.size)), 0)
    assert content == archive


def test_stored_archives_are_compared_by_path_and_nothing_is_extracted_early(origin: Bench, holder: Bench) -> None:
    (older, old_archive), (newer, archive) = put(origin, FILES), put(origin, RESIZED, 2)
    holder.publish(holder.arrive(old_archive, older), None)
    holder.manifest.versions[NAME] = (newer.digest, older.digest)
    holder.blobstore.reserve(2, [OfferItem(newer)])
    with closing(holder.blobstore.partial(newer)) as partial:
        holder.blobstore.unpack(partial)
        partial.spare_cache()
        partial.set_leaves(hashed(archive)[2])
        partial.write_chunk(3, chunks_of(archive)[3])
        assert partial.ask_first() == ()
        assert partial.fill() == 2 * CHUNK_BYTES  # all but the chunks of the resized file and of the listing
        assert len(stored_files(holder)) == 1
    with closing(origin.blobstore.open_blob(newer.digest)) as blob:
        with closing(origin.blobstore.delta_bases.beside(blob, older.digest, by_path=True)) as base:
            base.read_into(memoryview(content := bytearray(CHUNK_BYTES)), CHUNK_BYTES)
        assert content == chunks_of(archive)[1]


def test_only_a_private_subdirectory_with_entries_makes_the_replicas_private(tmp_path: Path) -> None:
    source = write_folder(tmp_path / "set", {"open/closed/file": b""})
    (source / "empty").mkdir(0o700)
    assert folder_umask_meta(tmp_path / "root", source) == ()
    (source / "open/closed").chmod(0o750)
    assert folder_umask_meta(tmp_path / "root", source) == (("umask", "007"),)
