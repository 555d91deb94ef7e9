"""A node lists, reads and deletes the private copies that another node left in their shared root."""

import os
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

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
