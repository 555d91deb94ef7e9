"""Directory artifacts in the blob store: ingestion, serving as a tar archive, and atomic publication."""

import errno
import os
import shutil
import subprocess
import tarfile
from collections.abc import Callable
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import pytest

from protocol.effects import Publication, Referenced
from protocol.names import is_held
from protocol.values import State
from storage.archive.layout import ALIGNED_BYTES
from storage.archive.tree import Tree, read_tree
from storage.blobstore import trees
from storage.blobstore.disk_space import DiskUsage
from storage.blobstore.locations import Places
from storage.errors import FileChangingError
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench
from tests.support.disks.folders import CHECKPOINT, NAME, PATH, bring, inodes, read_folder, record_of, write_folder
from tests.support.disks.plain_files import PlainFiles


@pytest.fixture
def origin(tmp_path: Path) -> Bench:
    return Bench(tmp_path / "origin", node="origin")


@pytest.fixture
def receiver(tmp_path: Path) -> Bench:
    return Bench(tmp_path / "receiver")


def test_a_folder_arrives_whole_under_its_name(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    accepted = origin.blobstore.accept_folder(PATH)
    record = bring(origin, receiver, accepted)
    outcome = receiver.publish(record, PATH)
    assert outcome.failed == ()
    assert read_folder(receiver.root / PATH) == CHECKPOINT
    assert receiver.read(record.digest) == origin.read(record.digest)
    assert receiver.staged() == []


@pytest.mark.main
@pytest.mark.system
def test_a_directory_is_served_as_a_tar_with_the_plain_hash_of_the_record(origin: Bench, tmp_path: Path) -> None:
    write_folder(origin.root / PATH)
    accepted = origin.blobstore.accept_folder(PATH)
    origin.manifest.places[PATH] = accepted.place
    archive = tmp_path / "step.tar"
    archive.write_bytes(origin.read(accepted.digest) or b"")
    said = subprocess.run(["b3sum", "--no-names", archive], check=True, capture_output=True, text=True).stdout
    assert said.strip() == accepted.blake3.hex()
    for program in ("tar", "busybox tar", "bsdtar"):
        if shutil.which(program.split()[0]):
            target = tmp_path / program.replace(" ", "-")
            target.mkdir()
            done = subprocess.run([*program.split(), "xf", archive, "-C", target], check=True, capture_output=True)
            assert (done.stderr, read_folder(target)) == (b"", CHECKPOINT)
    with tarfile.open(archive) as members:
        assert {member.name for member in members if member.isfile()} == CHECKPOINT.keys()


def test_a_directory_survives_deletion_by_its_trainer(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    accepted = origin.blobstore.accept_folder(PATH)
    shutil.rmtree(origin.root / PATH)
    record = bring(origin, receiver, accepted)
    assert receiver.publish(record, PATH).failed == ()
    assert read_folder(receiver.root / PATH) == CHECKPOINT


def test_without_reflinks_hard_links_keep_the_files(origin: Bench) -> None:
    folder = write_folder(origin.root / PATH)
    accepted = origin.blobstore.accept_folder(PATH)
    if isinstance(accepted.source, Referenced):
        assert is_held(accepted.source.place.path)
        assert inodes(origin.root / accepted.source.place.path) == inodes(folder)


def test_hard_links_are_removed_even_if_a_file_was_modified(tmp_path: Path) -> None:
    """Otherwise a run that logs into its directory would keep the large files of every older version."""
    bench = Bench(tmp_path, PlainFiles())
    folder = write_folder(bench.root / PATH)
    accepted = bench.blobstore.accept_folder(PATH)
    assert isinstance(accepted.source, Referenced)
    (folder / "trainer_state.json").write_bytes(b"{}")
    assert bench.blobstore.unlink([accepted.source.place]) == ()
    assert bench.blobstore.trees.held() == ()
    assert read_folder(folder).keys() == CHECKPOINT.keys()


def test_a_file_modified_after_the_scan_is_not_ingested(origin: Bench) -> None:
    folder = write_folder(origin.root / PATH)
    found = read_tree(folder)
    (folder / "model.safetensors").write_bytes(b"half")
    with pytest.raises(FileChangingError):
        origin.blobstore.accept_folder(PATH, found)
    assert origin.blobstore.trees.held() == ()


def test_a_newer_version_replaces_the_path_atomically_and_the_older_is_kept(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    old = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    receiver.publish(old, PATH)
    write_folder(origin.root / PATH, {"model.safetensors": b"new"})
    new = bring(origin, receiver, origin.blobstore.accept_folder(PATH), hlc=2)
    outcome = receiver.publish(new, PATH, over=old.digest)
    assert [path for path, _ in outcome.moved] == [PATH]
    assert read_folder(receiver.root / PATH) == CHECKPOINT | {"model.safetensors": b"new"}
    assert receiver.read(old.digest) is not None
    assert read_folder(receiver.root / outcome.moved[0][1].path) == CHECKPOINT


def test_the_older_version_survives_a_disk_failure_during_the_exchange(
    origin: Bench, receiver: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_folder(origin.root / PATH)
    old = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    receiver.publish(old, PATH)
    write_folder(origin.root / PATH, {"model.safetensors": b"new"})
    new = bring(origin, receiver, origin.blobstore.accept_folder(PATH), hlc=2)

    def fail(path: Path) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))

    with monkeypatch.context() as disk:
        disk.setattr(receiver.files, "fsync_dir", fail)
        assert "input/output error" in receiver.publish(new, PATH, over=old.digest).failed[0][1]
    assert read_folder(receiver.root / PATH) == CHECKPOINT
    assert receiver.read(old.digest) is not None


@pytest.mark.parametrize("change", ["write", "add", "remove"])
def test_a_folder_that_its_user_works_in_is_not_replaced(origin: Bench, receiver: Bench, change: str) -> None:
    write_folder(origin.root / PATH)
    old = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    receiver.publish(old, PATH)
    theirs = receiver.root / PATH
    match change:
        case "write":
            (theirs / "trainer_state.json").write_bytes(b"mine")
        case "add":
            (theirs / "notes.txt").write_bytes(b"mine")
        case "remove":
            (theirs / "trainer_state.json").unlink()
    before = read_folder(theirs)
    write_folder(origin.root / PATH, {"model.safetensors": b"new"})
    new = bring(origin, receiver, origin.blobstore.accept_folder(PATH), hlc=2)
    outcome = receiver.publish(new, PATH, over=old.digest, beside=f"peers/{NAME.partition('/')[2]}/")
    assert outcome.done[0][1].path == "peers/checkpoint/checkpoints/step-1000/"
    assert read_folder(theirs) == before
    assert read_folder(receiver.root / outcome.done[0][1].path) == CHECKPOINT | {"model.safetensors": b"new"}


def test_nothing_is_published_inside_another_artifact(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    receiver.publish(bring(origin, receiver, origin.blobstore.accept_folder(PATH)), PATH)
    inner = f"{PATH}checkpoint-5/"
    write_folder(origin.root / inner, {"a.pt": b"another"})
    record = bring(origin, receiver, origin.blobstore.accept_folder(inner), f"{NAME}/checkpoint-5")
    place = receiver.publish(record, inner, beside=f"peers/origin/{inner}").done[0][1]
    assert place.path == f"peers/origin/{inner}"
    (origin.root / PATH / "extra.pt").write_bytes(b"a file")
    record = bring(origin, receiver, origin.blobstore.accept_file(f"{PATH}extra.pt"), "checkpoint/extra.pt")
    place = receiver.publish(record, f"{PATH}extra.pt", beside="peers/origin/extra.pt").done[0][1]
    assert place.path == "peers/origin/extra.pt"
    assert read_folder(receiver.root / PATH) == CHECKPOINT


def test_a_users_own_folder_is_neither_replaced_nor_read(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    write_folder(receiver.root / PATH, {"model.safetensors": b"mine"})
    place = receiver.publish(record, PATH).done[0][1]
    assert place.private
    assert read_folder(receiver.root / PATH) == {"model.safetensors": b"mine"}


def test_a_modified_directory_is_no_longer_served(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    receiver.publish(record, PATH)
    (receiver.root / PATH / "trainer_state.json").write_bytes(b'{"global_step": 1001}')
    receiver.blobstore.trees.forget_opened(0)
    assert receiver.read(record.digest) is None
    assert [place.path for place, _ in receiver.withdrawn] == [PATH]


def test_a_modified_private_copy_of_a_directory_is_replaced(origin: Bench, receiver: Bench) -> None:
    """A program whose working directory was displaced by a newer version keeps writing to the old one."""
    write_folder(origin.root / PATH)
    accepted = origin.blobstore.accept_folder(PATH)
    record = bring(origin, receiver, accepted)
    place = receiver.publish(record, None).done[0][1]
    (receiver.root / place.path / "train.log").write_bytes(b"a line")
    receiver.blobstore.trees.forget_opened(0)
    assert receiver.read(record.digest) is None
    assert receiver.publish(bring(origin, receiver, accepted), None).failed == ()
    assert receiver.read(record.digest) == origin.read(record.digest)


def test_a_restored_folder_with_other_times_still_counts(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    receiver.publish(record, PATH)
    folder = receiver.root / PATH
    shutil.copytree(folder, receiver.root / "restored")
    shutil.rmtree(folder)
    os.rename(receiver.root / "restored", folder)
    receiver.blobstore.trees.forget_opened(0)
    assert receiver.read(record.digest) == origin.read(record.digest)
    assert receiver.withdrawn == []


@pytest.mark.parametrize(("copy", "is_replica"), [(shutil.copy2, True), (shutil.copy, False)], ids=["times", "written"])
def test_a_directory_that_a_user_has_written_with_a_replicas_bytes_is_the_users(
    origin: Bench, receiver: Bench, copy: Callable, is_replica: bool
) -> None:
    write_folder(origin.root / PATH)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    receiver.publish(record, PATH)
    folder = receiver.root / PATH
    shutil.copytree(folder, receiver.root / "written", copy_function=copy)
    shutil.rmtree(folder)
    os.rename(receiver.root / "written", folder)
    receiver.blobstore.trees.forget_opened(0)
    assert receiver.read(record.digest) is not None
    now = receiver.blobstore.place_at(PATH)
    assert (now.inode, now.published) == (read_tree(folder).mark, is_replica)


def test_a_removed_version_vanishes_and_a_changed_one_stays(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    place = receiver.publish(record, PATH).done[0][1]
    (receiver.root / PATH / "notes.txt").write_bytes(b"mine")
    assert "modified by a user" in receiver.blobstore.unlink([place])[0]
    (receiver.root / PATH / "notes.txt").unlink()
    assert receiver.blobstore.unlink([place]) == ()
    assert not (receiver.root / PATH).exists()


def test_a_directory_that_is_modified_during_removal_is_kept(
    origin: Bench, receiver: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_folder(origin.root / PATH)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    place = receiver.publish(record, PATH).done[0][1]
    monkeypatch.setattr(Places, "note_removal", lambda *_: (receiver.root / PATH / "notes.txt").write_bytes(b"mine"))
    assert "modified by a user" in receiver.blobstore.unlink([place])[0]
    assert read_folder(receiver.root / PATH) == CHECKPOINT | {"notes.txt": b"mine"}


def test_a_directory_that_is_unreadable_during_removal_is_kept(
    origin: Bench, receiver: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_folder(origin.root / PATH)
    place = receiver.publish(bring(origin, receiver, origin.blobstore.accept_folder(PATH)), PATH).done[0][1]

    def read(folder: Path) -> Tree:
        if folder.name.startswith("draft-"):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(folder))
        return read_tree(folder)

    monkeypatch.setattr(trees, "read_tree", read)
    assert "input/output error" in receiver.blobstore.unlink([place])[0]
    assert read_folder(receiver.root / PATH) == CHECKPOINT


def test_a_subfolder_that_vanishes_while_a_folder_is_read_is_not_in_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = write_folder(tmp_path / "step", {"model.pt": b"1", "cache/a": b"2"})

    def scandir(path: str) -> object:
        if path.endswith("cache"):
            shutil.rmtree(path)
        return real(path)

    real = os.scandir
    monkeypatch.setattr("storage.portable.walk.os", SimpleNamespace(**{**vars(os), "scandir": scandir}))
    assert [entry.path for entry in read_tree(folder).listing.entries] == ["model.pt"]


@pytest.mark.parametrize("starting", [True, False])
def test_the_remains_of_a_version_are_recognized_while_its_record_exists(
    origin: Bench, receiver: Bench, monkeypatch: pytest.MonkeyPatch, starting: bool
) -> None:
    monkeypatch.setattr(trees, "LISTING_SECONDS", -1)
    write_folder(origin.root / PATH)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    receiver.publish(record, PATH)
    write_folder(origin.root / "other", {"a.pt": b"another"})
    receiver.publish(bring(origin, receiver, origin.blobstore.accept_folder("other/")), None)
    (receiver.root / PATH / "model.safetensors").unlink()
    del receiver.manifest.places[PATH]
    for known in (True, False):
        receiver.manifest.recorded = {record.digest} if known else set()
        again = Bench(receiver.root.parent, manifest=receiver.manifest)
        again.blobstore.sweep(starting, tidies_listings=True)
        assert again.blobstore.trees.is_rest_of(record.digest, read_tree(receiver.root / PATH)) == known


def test_unusual_file_names_are_preserved(origin: Bench, receiver: Bench) -> None:
    files = {"line\nbreak": b"1", "ü" * 120: b"2", "x" * 255: b"3", os.fsdecode(b"latin-\xfc"): b"4", "a/b/c/d": b""}
    folder = write_folder(origin.root / PATH, files)
    (folder / "empty").mkdir()
    (folder / "latest").symlink_to("a/b")
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    assert receiver.publish(record, PATH).failed == ()
    assert read_folder(receiver.root / PATH) == files
    assert (receiver.root / PATH / "empty").is_dir()
    assert os.readlink(receiver.root / PATH / "latest") == "a/b"


def test_an_empty_folder_is_a_folder(origin: Bench, receiver: Bench) -> None:
    (origin.root / PATH).mkdir(parents=True)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    assert receiver.publish(record, PATH).failed == ()
    assert list((receiver.root / PATH).iterdir()) == []


def test_a_folder_from_the_command_line_is_kept_and_published(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    accepted = origin.blobstore.accept_folder(PATH)
    origin.manifest.places[PATH] = accepted.place
    content = BytesIO(origin.read(accepted.digest) or b"")
    put = receiver.blobstore.accept_archive(iter(lambda: content.read(100_000), b""))
    assert (put.digest, put.blake3) == (accepted.digest, accepted.blake3)
    receiver.manifest.places[put.source.place.path] = put.source.place
    assert receiver.publish(record_of(put), PATH).failed == ()
    assert read_folder(receiver.root / PATH) == CHECKPOINT


@pytest.mark.costly
def test_a_large_file_uses_its_disk_space_once(origin: Bench, receiver: Bench) -> None:
    """The staging file becomes the published file, with the same inode."""
    files = {"a": os.urandom(10), "large": os.urandom(ALIGNED_BYTES + 7), "more": os.urandom(ALIGNED_BYTES), "z": b"z"}
    write_folder(origin.root / PATH, files)
    accepted = origin.blobstore.accept_folder(PATH)
    record = bring(origin, receiver, accepted)
    staged = {path.stat().st_ino: path.stat().st_size for path in receiver.store.staging.glob("*.part*")}
    assert len(staged) == 2
    assert receiver.publish(record, PATH).failed == ()
    assert read_folder(receiver.root / PATH) == files
    assert {inodes(receiver.root / PATH)[name] for name in ("large", "more")} == staged.keys()
    assert receiver.staged() == []
    assert receiver.manifest.leaves[record.digest] == accepted.leaves


@pytest.mark.costly
@pytest.mark.parametrize("parts", ["0+1000000", "1+5 1+5", "ffff+1", "x", "1+-4", "1"])
def test_a_wrong_parts_field_is_harmless(origin: Bench, receiver: Bench, parts: str) -> None:
    files = {"a": os.urandom(10), "large": os.urandom(ALIGNED_BYTES + 7), "z": b"z"}
    write_folder(origin.root / PATH, files)
    accepted = replace(origin.blobstore.accept_folder(PATH), meta=(("parts", parts),))
    record = bring(origin, receiver, accepted)
    assert receiver.publish(record, PATH).failed == ()
    assert read_folder(receiver.root / PATH) == files
    assert receiver.staged() == []


class SyncedEach(FileLayer):
    """A file system whose `syncfs` guarantees nothing. Records the individual syncs."""

    def __init__(self) -> None:
        self.synced: set[int] = set()

    def syncfs(self, fd: int) -> bool:
        return False

    def fsync(self, fd: int) -> None:
        super().fsync(fd)
        self.synced.add(os.fstat(fd).st_ino)

    def fsync_dir(self, path: Path) -> None:
        super().fsync_dir(path)
        self.synced.add(os.stat(path).st_ino)


def test_without_a_reliable_syncfs_each_file_and_directory_is_synced(tmp_path: Path) -> None:
    here, there = SyncedEach(), SyncedEach()
    origin, receiver = Bench(tmp_path / "origin", here, node="origin"), Bench(tmp_path / "receiver", there)
    write_folder(origin.root / PATH, CHECKPOINT | {"a/b/c/deep.pt": b"deep"})
    accepted = origin.blobstore.accept_folder(PATH)
    receiver.publish(bring(origin, receiver, accepted), PATH)
    for files, folder in ((here, origin.root / accepted.source.place.path), (there, receiver.root / PATH)):
        assert {path.name for path in (folder, *folder.rglob("*")) if path.stat().st_ino not in files.synced} == set()


def test_a_holder_does_not_confirm_a_directory_from_its_cached_listing(origin: Bench, receiver: Bench) -> None:
    write_folder(origin.root / PATH)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    receiver.publish(record, PATH)
    assert receiver.blobstore.held_among([record.digest]) == (record.digest,)
    (receiver.root / PATH / "model.safetensors").write_bytes(b"overwritten")
    assert receiver.blobstore.held_among([record.digest]) == ()


@pytest.mark.costly
def test_a_received_directory_needs_no_second_space_for_its_large_files(origin: Bench, tmp_path: Path) -> None:
    usage = DiskUsage(0, 2 * ALIGNED_BYTES)
    receiver = Bench(tmp_path / "small", usage=lambda: usage)
    write_folder(origin.root / PATH, {"model.safetensors": bytes(ALIGNED_BYTES)})
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    usage = DiskUsage(record.size, usage.total_bytes - record.size)
    assert receiver.publish(record, PATH).failed == ()


def test_a_root_peer_does_not_index_a_directory_that_has_lost_a_file(origin: Bench, tmp_path: Path) -> None:
    one, other = (Bench(tmp_path, node=node, shared=True) for node in ("one", "other"))
    write_folder(origin.root / PATH)
    record = bring(origin, one, origin.blobstore.accept_folder(PATH))
    one.publish(record, PATH)
    assert other.blobstore.root_peers.index(record, PATH) is not None
    (one.root / PATH / "model.safetensors").unlink()
    assert other.blobstore.root_peers.index(record, PATH) is None


def test_a_start_leaves_the_temp_directory_of_a_root_peer_with_a_longer_name(tmp_path: Path) -> None:
    benches = [Bench(tmp_path, node=node, shared=True) for node in ("gpu", "gpu-2")]
    folders = [write_folder(bench.blobstore.trees.temp_file()) for bench in benches]
    benches[0].blobstore.sweep()
    assert [folder.exists() for folder in folders] == [False, True]


def test_an_empty_file_that_cannot_be_linked_is_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link_unless_empty(source: str, target: str, follow_symlinks: bool) -> None:
        if not os.path.getsize(source):
            raise OSError(errno.EPERM, "it belongs to another user")
        link(source, target)

    bench = Bench(tmp_path, PlainFiles())
    write_folder(bench.root / PATH)
    link = os.link
    monkeypatch.setattr(os, "link", link_unless_empty)
    assert bench.read(bench.blobstore.accept_folder(PATH).digest)


def test_a_directory_with_a_time_after_2262_is_ingested(origin: Bench) -> None:
    os.utime(write_folder(origin.root / PATH) / ".metadata", (10**10, 10**10))
    assert origin.read(origin.blobstore.accept_folder(PATH).digest)


def test_a_short_write_leaves_no_gap_in_an_archive(origin: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    write_folder(origin.root / PATH)
    record = record_of(origin.blobstore.accept_folder(PATH))
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, content, offset: pwrite(fd, content[:500_000], offset))
    is_complete = origin.blobstore.archive_file(record).read_bytes() == origin.read(record.digest)
    assert is_complete


@pytest.mark.costly
@pytest.mark.parametrize("files", [FileLayer, PlainFiles])
def test_the_nodes_of_a_shared_root_replace_each_others_replica(origin: Bench, tmp_path: Path, files: type) -> None:
    nodes = [Bench(tmp_path / "shared", files(), node=node, shared=True) for node in ("first", "second")]
    for number in range(1, 5):
        content = CHECKPOINT | {"model.safetensors": b"%d" % number}
        shutil.rmtree(origin.root / PATH, ignore_errors=True)
        write_folder(origin.root / PATH, content)
        node = nodes[number % 2]
        node.publish(bring(origin, node, origin.blobstore.accept_folder(PATH), hlc=number << 40), PATH)
        assert read_folder(node.root / PATH) == content


def test_the_nodes_of_a_shared_root_publish_a_directory_in_turn(
    origin: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loser of a race would otherwise publish a second copy below `peers/`."""
    monkeypatch.setattr("storage.blobstore.member_locks.WAIT_SECONDS_MAX", 0)
    one, other = (Bench(tmp_path / "shared", node=node, shared=True) for node in ("one", "other"))
    write_folder(origin.root / PATH)
    record = bring(origin, one, origin.blobstore.accept_folder(PATH))
    with other.blobstore.store.locked(PATH):
        assert one.blobstore.publish([Publication(record, PATH)]).failed
    one.publish(record, PATH)
    assert read_folder(one.root / PATH) == CHECKPOINT


def test_a_node_stops_counting_a_users_directory_whose_next_version_its_root_peer_has_ingested(tmp_path: Path) -> None:
    one, other = (Bench(tmp_path, node=node, shared=True) for node in ("one", "other"))
    write_folder(one.root / PATH)
    first = other.blobstore.root_peers.index(record_of(one.blobstore.accept_folder(PATH)), PATH)
    (one.root / PATH / "added.json").write_text("{}")
    assert other.blobstore.root_peers.index(record_of(one.blobstore.accept_folder(PATH)), PATH)
    assert [place for place, _ in other.withdrawn] == [first]


def test_a_replica_that_a_root_peer_has_removed_can_be_published_again(origin: Bench, tmp_path: Path) -> None:
    one, other = (Bench(tmp_path / "shared", node=node, shared=True) for node in ("one", "other"))
    for node in (one, other):
        node.blobstore.revalidator.places.own_removals.shared_folder = node.store.own / "vacated"
    write_folder(origin.root / PATH)
    record = bring(origin, one, origin.blobstore.accept_folder(PATH))
    one.publish(record, PATH)
    replica = one.blobstore.place_at(PATH)
    assert not other.blobstore.unlink([other.blobstore.root_peers.index(record, PATH)])
    one.blobstore.revalidator.withdraw_if_present(replica, "it is missing")
    del one.manifest.places[PATH]
    assert not one.publish(record, PATH).failed
    assert read_folder(one.root / PATH) == CHECKPOINT


def test_a_directory_that_a_root_peer_has_replaced_is_withdrawn_instead_of_removed(
    origin: Bench, tmp_path: Path
) -> None:
    one, other = (Bench(tmp_path / "shared", node=node, shared=True) for node in ("one", "other"))
    write_folder(origin.root / PATH)
    first = bring(origin, one, origin.blobstore.accept_folder(PATH))
    one.publish(first, PATH)
    listed = other.manifest.places[PATH] = other.blobstore.root_peers.index(first, PATH)
    (origin.root / PATH / "added.json").write_text("{}")
    one.publish(bring(origin, one, origin.blobstore.accept_folder(PATH)), PATH)
    assert other.blobstore.unlink([listed]) == ()
    assert [place for place, _ in other.withdrawn] == [listed]
    assert (one.root / PATH / "added.json").exists()


def test_a_tombstone_identifies_a_root_peers_replica_but_no_users_directory(origin: Bench, tmp_path: Path) -> None:
    one, other = (Bench(tmp_path / "shared", node=node, shared=True) for node in ("one", "other"))
    write_folder(origin.root / PATH)
    record = bring(origin, one, origin.blobstore.accept_folder(PATH))
    one.publish(record, PATH)
    write_folder(one.root / "own")
    tombstone = replace(record, state=State.DELETED, size=0)
    assert other.blobstore.root_peers.index(tombstone, PATH).size == record.size
    assert other.blobstore.root_peers.index(tombstone, "own/") is None
