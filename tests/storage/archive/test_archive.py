"""Tests that tar programs can read a directory's archive, and that its bytes are the same in every release."""

import io
import os
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest
from blake3 import blake3
from hypothesis import example, given, settings
from hypothesis import strategies as st

from protocol.chunks import CHUNK_BYTES
from storage.archive.layout import ALIGNED_BYTES, InvalidListingError, Layout, Listing, read_listing
from storage.archive.tree import read_tree
from storage.portable import headers
from storage.portable.headers import BLOCK, Entry, header
from tests.support.disks.folders import write_folder

NAMES = st.text(st.characters(blacklist_categories=("Cs",), blacklist_characters="/\0"), min_size=1, max_size=60)
PATHS = st.lists(NAMES.filter(lambda name: name not in (".", "..")), min_size=1, max_size=4).map("/".join)


def archive_of(listing: Listing, contents: dict[str, bytes]) -> bytes:
    layout = Layout(listing)
    made = bytearray()
    for index, entry in enumerate(listing.entries):
        assert layout.begins[index] == len(made)
        made += layout.before(index)
        assert layout.contents[index] == len(made)
        made += contents.get(entry.path, b"")
        made += bytes(-len(made) % BLOCK)
    made += layout.end
    assert layout.size == len(made)
    return bytes(made)


def listed(contents: dict[str, bytes], mode: int = 0o644) -> Listing:
    """Return a listing of those files that can coexist in one directory."""
    below = {path for path in contents if not any(path.startswith(f"{other}/") for other in contents)}
    entries = (Entry(path, mode, len(contents[path])) for path in below if len(path.encode()) < 3000)
    return Listing(tuple(sorted(entries, key=lambda entry: os.fsencode(entry.path))))


@pytest.mark.costly
@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.dictionaries(PATHS, st.binary(max_size=1500), max_size=8))
def test_tarfile_reads_the_directorys_files(contents: dict[str, bytes]) -> None:
    listing = listed(contents)
    archive = archive_of(listing, contents)
    assert read_listing(len(archive), lambda size, offset: archive[offset : offset + size]) == listing
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        read = {member.name: tar.extractfile(member).read() for member in tar if member.isfile()}  # type: ignore[union-attr]
    assert read == {entry.path: contents[entry.path] for entry in listing.entries}


@pytest.mark.costly
@settings(max_examples=200, deadline=None, derandomize=True)
@given(st.binary(max_size=4000), st.integers(0, 4000))
def test_garbage_raises_only_invalid_listing_error(garbage: bytes, at: int) -> None:
    archive = bytearray(archive_of(listed({"a": b"1"}), {"a": b"1"}))
    archive[at : at + len(garbage)] = garbage
    with suppress(InvalidListingError):
        assert read_listing(len(archive), lambda size, offset: bytes(archive[offset : offset + size])).entries


@pytest.mark.parametrize(
    ("entry", "why"),
    [
        (Entry("../a", 0), "does not stay in the folder"),
        (Entry("/a", 0), "does not stay in the folder"),
        (Entry("a/./b", 0), "does not stay in the folder"),
        (Entry("x" * 256, 0), "has a name that is too long"),
        (Entry("a", 0, 0, "link", "../b"), "is a link out of the folder"),
        (Entry("a", 0, 0, "link", "/b"), "is a link out of the folder"),
        (Entry("a", 0, 0, "link", "b/../.."), "is a link out of the folder"),
        (Entry("a", 0, 5, "folder"), "has an invalid size"),
    ],
)
def test_a_listing_with_an_invalid_entry_is_rejected(entry: Entry, why: str) -> None:
    with pytest.raises(InvalidListingError, match=why):
        Listing.decode(Listing((entry,)).encode())


LINKS = ("l", "m", "a/n", "a/b/o")
TARGETS = st.lists(st.sampled_from(["..", ".", "a", "b", "l", "m", "n", "o"]), min_size=1, max_size=5).map("/".join)


@pytest.mark.costly
@settings(max_examples=300, deadline=None, derandomize=True)
@given(st.fixed_dictionaries(dict.fromkeys(LINKS, TARGETS)))
@example({"l": "a/n/../..", "m": ".", "a/n": "..", "a/b/o": "."})
def test_no_combination_of_symlinks_escapes_the_directory(
    tmp_path_factory: pytest.TempPathFactory, targets: dict[str, str]
) -> None:
    """The kernel resolves the symlinks, as an independent check."""
    folder = tmp_path_factory.mktemp("links") / "folder"
    (folder / "a/b").mkdir(parents=True)
    for path, target in targets.items():
        (folder / path).symlink_to(target)
    tree = read_tree(folder)
    for path in tree.left_out:
        (folder / path).unlink()
    for entry in tree.listing.entries:
        with suppress(OSError):  # a dangling symlink or a loop
            fd = os.open(folder / entry.path, os.O_PATH)
            reached = Path(os.readlink(f"/proc/self/fd/{fd}"))
            os.close(fd)
            assert reached.is_relative_to(folder)
    for path, target in targets.items():  # only symlinks that could escape are excluded
        assert path not in tree.left_out or ".." in target


def test_a_listing_with_conflicting_or_unsorted_paths_is_rejected() -> None:
    for paths in (("a", "a/b"), ("a", "a"), ("b", "a")):
        with pytest.raises(InvalidListingError):
            Listing.decode(Listing(tuple(Entry(path, 0o644) for path in paths)).encode())


def test_a_large_file_starts_on_a_chunk_boundary() -> None:
    for before in (0, 1, 511, 700, CHUNK_BYTES - 1024, CHUNK_BYTES - 1536):
        layout = Layout(Listing((Entry("a", 0o644, before), Entry("b", 0o644, ALIGNED_BYTES))))
        assert layout.contents[1] % CHUNK_BYTES == 0
        assert len(layout.before(1)) == layout.contents[1] - layout.begins[1]


def test_the_fast_header_path_produces_the_same_bytes() -> None:
    for entry in (Entry("a", 0o644, 5), Entry("d/" + "x" * 97, 0o777, headers.SIZE_MAX - 1), Entry("ab" * 49, 0, 0)):
        assert header(entry) == headers._block(entry.path.encode(), entry.mode, entry.size, b"0")


def test_the_bytes_of_a_folder_never_change(tmp_path: Path) -> None:
    """The bytes are part of the digest, which other releases compute too. Changing them requires a new format."""
    folder = write_folder(tmp_path / "step", {"a.json": b"{}", "ü": b"1", "n" * 120: b"", "x/y/z": b"deep"})
    (folder / "empty").mkdir(mode=0o755)
    (folder / "latest").symlink_to("x/y")
    for path in (folder, folder / "a.json", folder / "empty"):
        path.chmod(0o750 if path.name != "empty" else 0o755)
    for path in ("ü", "n" * 120, "x/y/z"):
        (folder / path).chmod(0o644)
    contents = {path: (folder / path).read_bytes() for path in ("a.json", "ü", "n" * 120, "x/y/z")}
    assert blake3(archive_of(read_tree(folder).listing, contents)).hexdigest() == (
        "383a6af28525a9de393dd2fe4592700c6076befe8be1d7c411e1d7f7b86053da"
    )
