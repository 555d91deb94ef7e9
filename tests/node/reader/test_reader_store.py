"""The reader on small roots and downloaded backups, intact and damaged."""

import json
from dataclasses import replace

import pytest
from blake3 import blake3

from node.base.ipc.errors import CommandError
from node.commands.without_agent.check import check
from node.commands.without_agent.salvage import salvage_folder
from node.commands.without_agent.view import StoreView
from node.reader import catalog
from node.reader.backups import layout
from node.reader.content import Copy
from node.reader.store import Reader
from node.reader.unnamed import unnamed_snapshots
from protocol.chunks import chunk_digest
from protocol.composites import Position, index_name
from protocol.values import NO_DIGEST, State
from storage.archive.tree import read_tree
from storage.snapshots.index import Index
from tests.support.disks.blobstores import record_of
from tests.support.disks.trees import write

RECORD = record_of(b"weights", hlc=1 << 40)
INDEX = record_of(Index().encode(), index_name("watch/run", Position("0" * 16, 0)), meta=(("needs", ""),))


def root_with(root, *records, content=b"weights", folder="versions"):
    write(root / ".spore/store")
    write(root / ".spore" / folder / RECORD.digest.hex(), content)
    entries = [*map(catalog.record_entry, records), catalog.writer_entry("cluster", 1)]
    for path in catalog.copies_of(root, "a+" + "0" * 16):
        write(path, b"".join(catalog.encode_line(*numbered) for numbered in enumerate(entries)))
    return root


@pytest.mark.parametrize("folder", ["versions", "trash"])
def test_another_root_completes_a_damaged_one(tmp_path, folder):
    damaged = root_with(tmp_path / "a", RECORD, content=b"weighty")
    assert not check(StoreView([damaged]))["stored"][0]["whole"]
    assert check(StoreView([damaged, root_with(tmp_path / "b", folder=folder)]))["stored"][0]["whole"]


@pytest.mark.parametrize("count", [1, 2])
def test_only_a_line_that_both_copies_have_lost_is_a_gap(tmp_path, count):
    for path in sorted((root_with(tmp_path, RECORD) / catalog.CATALOG).iterdir())[:count]:
        path.write_bytes(path.read_bytes().replace(b"best", b"bust"))
    store = StoreView([tmp_path])
    assert bool(store.doubt("run")) == (count == 2)
    assert store.versions(RECORD.name) == ([] if count == 2 else [RECORD])


def test_the_newest_version_is_current_unless_it_is_deleted(tmp_path):
    newer = record_of(b"newer", hlc=RECORD.hlc + 1)
    tombstone = replace(newer, hlc=newer.hlc + 1, state=State.DELETED, digest=NO_DIGEST, blake3=NO_DIGEST, size=0)
    root = root_with(tmp_path / "a", RECORD, newer)
    assert StoreView([root]).versions(RECORD.name) == [newer, RECORD]
    assert StoreView([root, root_with(tmp_path / "b", tombstone)]).versions(RECORD.name) == []


def test_a_backups_retired_snapshot_is_not_current_and_a_damaged_one_raises_doubt(tmp_path):
    key, content = layout.Snapshot((INDEX,)).encode()
    document = write(tmp_path / layout.folder_of("watch/run") / key, content)
    assert Reader([tmp_path]).records == {INDEX.key: INDEX}
    write(document.with_name(document.name + layout.REMOVED))
    assert Reader([tmp_path]).records == {}
    document.write_bytes(content[:-9])
    assert StoreView([tmp_path]).doubt("run")


def test_an_index_without_a_record_is_found_and_raises_doubt(tmp_path):
    write(tmp_path / ".spore/versions" / INDEX.digest.hex(), Index().encode())
    assert [records[-1].digest for records in unnamed_snapshots(Reader([tmp_path]))] == [INDEX.digest]
    assert StoreView([tmp_path]).doubt("run")


def test_a_destination_in_the_store_is_refused(tmp_path):
    with pytest.raises(CommandError):
        StoreView([root_with(tmp_path)]).require_outside(tmp_path / ".spore/versions")


def test_a_salvaged_directory_has_only_the_files_with_their_recorded_hash(tmp_path):
    write(tmp_path / "copy/good", b"weights")
    write(tmp_path / "copy/bad", b"weighty")
    listing = write(tmp_path / "listing.json", read_tree(tmp_path / "copy").listing.encode())
    hashes = dict.fromkeys(["good", "bad"], (7, blake3(chunk_digest(b"weights")).hexdigest()))
    listing.with_suffix(".files.json").write_text(json.dumps(hashes))
    missing = {}
    salvage_folder([Copy(NO_DIGEST, tmp_path / "copy", listing=listing)], tmp_path / "out", missing)
    assert (list(missing), [path.name for path in (tmp_path / "out").iterdir()]) == (["bad"], ["good"])
