"""A node lists, reads and deletes the private copies that another node left in their shared root."""

import os
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from protocol.values import MODIFIED
from storage.archive.layout import Layout
from storage.archive.tree import read_tree
from storage.blobstore.blobs import whole
from tests.support.disks.blobstores import NEW, OLD, Bench, record_of


def test_the_private_files_and_directories_of_a_peer_are_used_in_place(tmp_path: Path) -> None:
    first, second = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    first.publish(first.arrive(OLD))
    [(_, moved)] = first.publish(first.arrive(NEW)).moved
    trees, draft = first.blobstore.trees, first.blobstore.trees.temp_file()
    draft.mkdir()
    (draft / "weights").write_bytes(NEW)
    layout = Layout(read_tree(draft).listing)
    folder = replace(record_of(NEW), digest=trees.hash(draft, read_tree(draft), layout).digest, size=layout.size)
    draft.rename(first.root / trees.private_path(folder.digest))

    peers = second.blobstore.root_peers
    assert peers.private_files(["node-c"], lambda path: False) == ([], True)
    assert peers.private_files(["node-a"], lambda path: True) == ([], True)
    places, _ = peers.private_files(["node-a"], lambda path: False)
    assert [place.path for place in places] == [moved.path, trees.private_path(folder.digest)]
    for record, place in zip((record_of(OLD), folder), places, strict=True):
        assert peers.index(record, place.path) == replace(place, size=record.size)
        with closing(second.blobstore.open_blob(record.digest)) as blob:
            assert len(whole(blob)) == record.size
    assert second.blobstore.unlink(places) == ()
    assert not any((first.root / place.path).exists() for place in places)


def test_a_link_to_a_peers_private_copy_outlives_that_copy(tmp_path: Path) -> None:
    first, second = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    first.publish(first.arrive(OLD))
    assert second.blobstore.of_root_peers(record_of(OLD).digest) is None
    [(_, moved)] = first.publish(first.arrive(NEW)).moved
    assert second.blobstore.of_root_peers(moved.digest) is not None
    (first.root / moved.path).unlink()
    assert second.read(moved.digest) == OLD


def test_a_replica_that_a_peer_has_replaced_is_not_reported_as_modified_by_a_user(tmp_path: Path) -> None:
    first, second = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    first.publish(first.arrive(OLD))
    [published] = first.blobstore.trees.places.of(record_of(OLD).digest)
    listed = second.blobstore.root_peers.index(record_of(OLD), published.path)
    first.publish(first.arrive(NEW))
    assert second.blobstore.unlink([listed]) == ()
    assert (first.root / published.path).read_bytes() == NEW


@pytest.mark.parametrize("published", [False, True], ids=["original", "replica"])
def test_a_file_that_a_peers_replica_has_replaced_is_withdrawn_instead_of_removed(
    tmp_path: Path, published: bool
) -> None:
    first, second = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    original = first.write("models/best.pth", OLD)
    os.utime(original, (1e9, 1e9))
    listed = replace(second.blobstore.root_peers.index(record_of(OLD), "models/best.pth"), published=published)
    second.manifest.places[listed.path] = listed
    if published:
        second.blobstore.revalidator.links.protect(listed)
    original.unlink()
    first.publish(first.arrive(OLD))
    assert second.blobstore.unlink([listed]) == ()
    assert [place for place, _ in second.withdrawn] == [listed]
    assert original.read_bytes() == OLD
    assert not list(first.root.glob(".spore/removed/*"))


@pytest.mark.parametrize("by_peer", [False, True], ids=["user", "peer"])
def test_the_check_for_replaced_files_changes_a_location_only_after_a_peers_publication(
    tmp_path: Path, by_peer: bool
) -> None:
    """If a user's rewrite with the same bytes became our replica, the version's expiry would delete it."""
    first, second = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    first.publish(first.arrive(OLD))
    listed = second.blobstore.root_peers.index(record_of(OLD), "models/best.pth")
    if by_peer:
        first.publish(first.arrive(NEW))
    else:
        os.utime(first.write(listed.path, OLD), (2e9, 2e9))
    second.blobstore.revalidator.withdraw_replaced([listed])
    assert second.blobstore.place_at(listed.path) == (None if by_peer else listed)
    assert [place for place, _ in second.withdrawn] == [listed] * by_peer


def test_a_replica_that_a_peer_has_published_again_with_another_time_stays_a_replica(tmp_path: Path) -> None:
    first, second = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    first.publish(first.arrive(OLD))
    listed = second.blobstore.root_peers.index(record_of(OLD), "models/best.pth")
    first.publish(first.arrive(NEW))
    first.publish(first.arrive(OLD, replace(record_of(OLD, hlc=3), meta=((MODIFIED, 2 * 10**18),))))
    assert second.blobstore.revalidator.is_intact(listed)
    now = second.blobstore.place_at(listed.path)
    assert (now.mtime_ns, now.published) == (2 * 10**18, True)


@pytest.mark.parametrize("shared", [False, True], ids=["own root", "shared root"])
@pytest.mark.parametrize(
    ("path", "later_ns", "is_replica"),
    [("models/best.pth", 10**12, False), ("models/best.pth", 0, True), ("peers/alpha/games/a.npz", 10**12, True)],
    ids=["written", "restored with its time", "below peers"],
)
def test_a_read_does_not_turn_a_users_file_with_equal_bytes_into_a_replica(
    tmp_path: Path, path: str, later_ns: int, is_replica: bool, shared: bool
) -> None:
    """The version's expiry would delete the file. In an NFS group, another member can read it before any scan."""
    bench = Bench(tmp_path, shared=shared)
    [(_, replica)] = bench.publish(bench.arrive(OLD), path).done
    written = bench.write("written", OLD)
    os.utime(written, ns=(0, replica.mtime_ns + later_ns))
    written.rename(bench.root / path)
    assert bench.read(replica.digest) == OLD
    now = bench.blobstore.place_at(path)
    assert (now.inode, now.published) == ((bench.root / path).stat().st_ino, is_replica)


def test_a_read_does_not_report_a_missing_file_once_the_manifest_has_forgotten_it(tmp_path: Path) -> None:
    """The late report could count as a user's deletion of the version that was restored meanwhile."""
    first, second = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    first.publish(first.arrive(OLD))
    listed = second.blobstore.root_peers.index(record_of(OLD), "models/best.pth")
    assert first.blobstore.unlink([first.blobstore.place_at(listed.path)]) == ()
    assert second.blobstore.missing([listed]) == [listed]
    assert second.read(listed.digest) is None
    assert second.withdrawn == []


def test_a_read_does_not_turn_the_restored_file_of_a_local_put_into_a_replica(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    [(_, put)] = bench.publish(bench.arrive(OLD)).done
    bench.manifest.places[put.path] = replace(put, published=False)
    restored = shutil.copy2(bench.root / put.path, bench.root / "restored")
    restored.rename(bench.root / put.path)
    assert bench.read(put.digest) == OLD
    now = bench.blobstore.place_at(put.path)
    assert (now.inode, now.published) == ((bench.root / put.path).stat().st_ino, False)
