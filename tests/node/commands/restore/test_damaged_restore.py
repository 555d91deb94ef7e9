"""A restore of a damaged snapshot returns the intact files, names the others, and spares local data."""

import json
import os
from pathlib import Path

import pytest

from node.base.ipc.errors import CommandError
from node.commands.restore.selection import Selection
from storage.snapshots.packs import PACKED_BYTES_MAX
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import files_of, save_checkpoint, write


@pytest.fixture
def watched(tmp_path: Path) -> Watched:
    watched = Watched(tmp_path)
    for number in range(200):
        write(watched.top / f"samples/{number}.txt", f"<sample {number}>")
    return watched


def damage(watched: Watched, content: bytes) -> bytes:
    """Change one byte of the part that has some content, and return that part's digest."""
    digest = next(digest for digest, part in watched.parts.items() if content in part)
    watched.parts[digest] = watched.parts[digest].replace(content, bytes([content[0] ^ 1]) + content[1:])
    return digest


def lose_page(watched: Watched, layer: int) -> None:
    index = watched.listing.index
    watched.parts[index.parts[index.layers[layer][0]].digest] = b"damaged"


@pytest.mark.costly
@pytest.mark.parametrize("is_refused", [False, True])
def test_damage_costs_only_the_files_that_it_touches(watched: Watched, tmp_path: Path, is_refused: bool) -> None:
    write(watched.top / "samples/large", large := os.urandom(PACKED_BYTES_MAX + 1))
    watched.snapshot()
    intact, back = dict(watched.parts), tmp_path / "back"
    damaged = [damage(watched, b"<sample 7>"), damage(watched, large[-20:])]
    if is_refused:
        watched.remains = {digest: watched.parts[digest] for digest in damaged}
    result = watched.restore(back, salvage=True)
    assert (set(result.missing), result.files) == ({"samples/7.txt", "samples/large"}, 199)
    assert files_of(back) == files_of(watched.top, without=result.missing)
    assert not watched.restore(tmp_path / "one", salvage=True, only=Selection(["samples/8*"])).missing
    watched.parts, watched.remains = intact, {}
    assert not watched.restore(back, salvage=True).missing
    assert (files_of(back), os.listdir(back)) == (files_of(watched.top), ["samples"])


@pytest.mark.costly
def test_local_data_stays_unless_an_intact_file_replaces_it(watched: Watched, tmp_path: Path) -> None:
    back = tmp_path / "back"
    for top in (watched.top, back):
        save_checkpoint(top, 5)
        write(top / "checkpoint-5/first.txt", f"<first of {top.name}>")
        write(top / "checkpoint-5/second.txt", f"<second of {top.name}>")
    watched.snapshot()
    save_checkpoint(back, 4)
    for name in ("7.txt", "7.txt-wal", "8.txt"):
        write(back / "samples" / name, "mine")
    local = files_of(back, without=["samples/8.txt"])
    damage(watched, b"<sample 7>")
    damage(watched, b"<first of")
    result = watched.restore(back, salvage=True)
    assert files_of(back) == files_of(watched.top) | local
    assert result.set_aside == ["samples/8.txt"]
    assert "checkpoint-5/second.txt" in result.missing


@pytest.mark.costly
def test_a_lost_page_costs_the_files_that_it_lists(
    watched: Watched, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("storage.snapshots.listing.PAGE_ROWS", 51)  # the first page also has the directory
    watched.snapshot()
    lose_page(watched, 0)
    assert list(watched.restore(tmp_path / "back", salvage=True).missing) == ["*"]
    restored = files_of(tmp_path / "back")
    assert len(restored.items() & files_of(watched.top).items()) == len(restored) == 150
    lost = min(files_of(watched.top, without=restored))
    for pattern, missing in ((min(restored), []), (lost, ["*"]), ("samples", ["*"])):
        assert list(watched.restore(tmp_path / "some", salvage=True, only=Selection([pattern])).missing) == missing


@pytest.mark.costly
def test_a_lost_page_does_not_bring_back_an_older_version(
    watched: Watched, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("storage.snapshots.listing.INDEX_ROWS_MAX", 3)
    watched.snapshot()
    first = files_of(watched.top)
    for number in range(5):
        write(watched.top / f"samples/{number}.txt", "changed")
    watched.snapshot()
    write(watched.top / "results.txt", "last")
    watched.snapshot()
    lose_page(watched, 1)
    assert set(watched.restore(tmp_path / "back", salvage=True).missing) == {"*", *first}
    assert files_of(tmp_path / "back") == {"results.txt": b"last"}
    assert files_of(next(tmp_path.glob("back/.spore-aside/unconfirmed-*"))) == first


def test_a_damaged_index_names_the_older_snapshots(watched: Watched, tmp_path: Path) -> None:
    watched.snapshot()
    watched.indexes.append(b"damaged")
    with pytest.raises(CommandError, match=r"--snapshot .*: 0$"):
        watched.restore(tmp_path / "back", salvage=True)
    assert not os.listdir(tmp_path / "back")


@pytest.mark.costly
@pytest.mark.parametrize("path", ["../outside/file", "{outside}/file", "link/file", "local/file"])
def test_no_path_of_a_damaged_listing_leaves_the_destination(watched: Watched, tmp_path: Path, path: str) -> None:
    watched.snapshot()
    outside = write(tmp_path / "outside/file", "mine").parent
    (tmp_path / "back").mkdir()
    (tmp_path / "back/local").symlink_to(outside)
    entry = next(watched.listing.below("samples"))
    index = json.loads(watched.indexes[0])
    index["rows"] += [["link", 0, "l", 0o777, 0, str(outside), []], [path.format(outside=outside), *entry[1:]]]
    watched.indexes = [json.dumps(index).encode()]
    lose_page(watched, 0)
    with pytest.raises(CommandError):
        watched.restore(tmp_path / "back", salvage=True, keep_extra=True).require_whole(print)
    assert files_of(outside) == {"file": b"mine"}
