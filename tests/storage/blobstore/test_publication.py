"""Publication gives final paths only to verified, synced content, and never overwrites a user's file."""

import errno
import os
import stat
from contextlib import closing
from pathlib import Path

import pytest

from protocol.effects import Publication
from protocol.values import OfferItem, Place
from storage.blobstore.publication import SYNC_EACH_MAX, Outcome
from storage.blobstore.safe_paths import signature_of
from storage.errors import ClaimedElsewhereError
from storage.files import FileLayer
from tests.support.disks.blobstores import NEW, OLD, Bench, record_of
from tests.support.disks.recording import FailingFiles

PATH, BESIDE = "models/best.pth", "peers/model/best.pth"


def _failure(outcome: Outcome) -> str:
    assert not outcome.done
    [(_, why)] = outcome.failed
    assert "\n" not in why
    return why


def test_a_published_file_has_its_content_mode_and_location(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW, record_of(NEW, mode=0o4750))
    outcome = bench.publish(record)
    status = os.stat(bench.root / PATH)
    assert outcome == Outcome(
        done=((record, Place(PATH, record.digest, status.st_dev, status.st_ino, len(NEW), status.st_mtime_ns, False)),)
    )
    assert stat.S_IMODE(status.st_mode) == 0o750
    assert status.st_nlink == 2
    assert bench.blobstore.revalidator.links.link_of(PATH).samefile(bench.root / PATH)
    assert (bench.root / PATH).read_bytes() == NEW
    assert bench.staged() == []
    assert bench.manifest.leaves[record.digest] == bench.blobstore.leaves(record.digest)


@pytest.mark.parametrize("content", [b"small", NEW])
def test_a_replica_and_its_location_have_the_original_mtime(tmp_path: Path, content: bytes) -> None:
    bench = Bench(tmp_path)
    modified_ns = 1_700_000_000_123_456_789
    record = bench.arrive(content, record_of(content, hlc=1, meta=(("mtime", modified_ns),)))
    [(_, place)] = bench.publish(record).done
    status = os.stat(bench.root / PATH)
    assert (place.mtime_ns, status.st_mtime_ns) == (modified_ns, modified_ns)
    assert bench.blobstore.knows(PATH, signature_of(status))


def test_a_republished_older_version_has_its_own_mtime_again(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    old, new = (record_of(content, hlc=hlc) for hlc, content in ((5, OLD), (9, NEW)))
    for record in (bench.arrive(OLD, old), bench.arrive(NEW, new), old):
        bench.publish(record)
        assert os.stat(bench.root / PATH).st_mtime_ns == record.hlc * 10**9
    assert (bench.root / PATH).read_bytes() == OLD


def test_without_a_path_it_becomes_a_private_version(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    [(_, place)] = bench.publish(record, None).done
    assert place.path == f".spore/versions/{record.digest.hex()}"
    assert place.private
    assert bench.publish(record, None).done[0][1] == place


def test_an_incomplete_artifact_is_not_published(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(NEW)
    assert "incomplete on this node" in _failure(bench.publish(record))
    bench.blobstore.reserve(1, [OfferItem(record)])
    assert "incomplete on this node" in _failure(bench.publish(record))
    assert not (bench.root / PATH).exists()


def test_a_small_file_that_was_torn_in_staging_is_not_published(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(b"small")
    (bench.store.staging / record.digest.hex()).write_bytes(b"smal\0")
    assert "incomplete on this node" in _failure(bench.publish(record))


def test_the_older_version_gets_a_private_name_before_its_path_is_taken(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    old = bench.arrive(OLD, record_of(OLD, hlc=1))
    bench.publish(old)
    new = bench.arrive(NEW, record_of(NEW, hlc=2))
    outcome = bench.publish(new)
    assert (bench.root / PATH).read_bytes() == NEW
    [(was, now)] = outcome.moved
    assert was == PATH
    assert now.path == f".spore/versions/{old.digest.hex()}"
    assert bench.read(old.digest) == OLD
    assert bench.withdrawn == []


def _published_at(outcome: Outcome) -> str:
    """Return the path at which an artifact was published."""
    assert not outcome.failed
    [(_, place)] = outcome.done
    return place.path


def test_a_modified_file_is_kept_and_the_new_version_is_published_beside_it(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.publish(bench.arrive(OLD))
    bench.write(PATH, b"a user's own work")
    new = bench.arrive(NEW)
    assert _published_at(bench.publish(new, beside=BESIDE)) == BESIDE
    assert (bench.root / PATH).read_bytes() == b"a user's own work"
    assert (bench.root / BESIDE).read_bytes() == bench.read(new.digest) == NEW


def test_an_ingested_file_is_replaced_only_if_the_core_allows_it(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.write(PATH, OLD)
    accepted = bench.blobstore.accept_file(PATH)
    assert accepted.place is not None
    bench.manifest.places[PATH] = accepted.place
    new = bench.arrive(NEW)
    assert _published_at(bench.publish(new, beside=BESIDE)) == BESIDE
    assert (bench.root / PATH).read_bytes() == OLD
    assert _published_at(bench.publish(new, over=accepted.digest)) == PATH
    assert (bench.root / PATH).read_bytes() == NEW
    assert bench.read(accepted.digest) == OLD


@pytest.mark.parametrize("content", [b"unknown", bytes(len(NEW)), NEW], ids=["another size", "same size", "same bytes"])
def test_an_unknown_file_is_left_alone_and_not_read(tmp_path: Path, content: bytes) -> None:
    opened = []

    class Watching(FileLayer):
        def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
            opened.append(path)
            return super().open(path, flags, mode)

    bench = Bench(tmp_path, Watching())
    mine = bench.write(PATH, content)
    before = os.stat(mine)
    assert _published_at(bench.publish(bench.arrive(NEW), beside=BESIDE)) == BESIDE
    assert (mine.read_bytes(), os.stat(mine).st_ino) == (content, before.st_ino)
    assert mine not in opened


@pytest.mark.parametrize("theirs", ["folder", "link", "parent link", "parent file"])
def test_any_unknown_entry_at_a_path_is_treated_as_a_users(tmp_path: Path, theirs: str) -> None:
    bench = Bench(tmp_path)
    outside = tmp_path / "outside"
    outside.mkdir()
    if theirs == "parent link":
        (bench.root / "models").symlink_to(outside)
    elif theirs == "parent file":
        bench.write("models", b"a file")
    else:
        (bench.root / "models").mkdir()
        (bench.root / PATH).mkdir() if theirs == "folder" else (bench.root / PATH).symlink_to(outside / "x")
    assert _published_at(bench.publish(bench.arrive(NEW), beside=BESIDE)) == BESIDE
    assert list(outside.iterdir()) == []


def test_if_both_paths_are_taken_it_becomes_a_private_version(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.write(PATH, b"mine")
    (bench.root / BESIDE).mkdir(parents=True)
    record = bench.arrive(NEW)
    assert _published_at(bench.publish(record, beside=BESIDE)) == f".spore/versions/{record.digest.hex()}"


def test_a_file_that_appears_in_the_last_moment_is_left_alone(tmp_path: Path) -> None:
    class Racing(FileLayer):
        def rename_new(self, source: Path, target: Path) -> None:
            if target == tmp_path / "files" / PATH:
                target.write_bytes(b"just now")
            super().rename_new(source, target)

    bench = Bench(tmp_path, Racing())
    assert _published_at(bench.publish(bench.arrive(NEW), beside=BESIDE)) == BESIDE
    assert (bench.root / PATH).read_bytes() == b"just now"
    assert not bench.blobstore.knows(PATH, signature_of(os.stat(bench.root / PATH)))


def test_a_file_that_changes_while_it_is_displaced_is_left_alone(tmp_path: Path) -> None:
    class Racing(FileLayer):
        armed = False

        def link(self, source: Path, target: Path) -> None:
            super().link(source, target)
            if self.armed and target.parent.name == "versions":
                (tmp_path / "files" / PATH).unlink()
                (tmp_path / "files" / PATH).write_bytes(b"just now")

    racing = Racing()
    bench = Bench(tmp_path, racing)
    old = bench.arrive(OLD)
    bench.publish(old)
    new = bench.arrive(NEW)
    racing.armed = True
    assert _published_at(bench.publish(new, beside=BESIDE)) == BESIDE
    assert (bench.root / PATH).read_bytes() == b"just now"


def test_the_same_digest_at_the_same_path_is_done_already(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    first = bench.publish(record)
    assert bench.publish(record) == first


def test_one_digest_may_have_several_paths_each_a_file_of_its_own(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    outcome = bench.blobstore.publish([Publication(record, "models/a"), Publication(record, "models/b")])
    assert [place.path for _, place in outcome.done] == ["models/a", "models/b"]
    (bench.root / "models/a").write_bytes(b"changed")
    assert (bench.root / "models/b").read_bytes() == NEW


def test_two_versions_of_a_path_in_one_call_end_with_the_last(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    old, new = bench.arrive(OLD, record_of(OLD, hlc=1)), bench.arrive(NEW, record_of(NEW, hlc=2))
    outcome = bench.blobstore.publish([Publication(old, PATH), Publication(new, PATH)])
    assert len(outcome.done) == 2
    assert [path for path, _ in outcome.moved] == [PATH]
    assert (bench.root / PATH).read_bytes() == NEW
    assert bench.read(old.digest) == OLD


def test_inline_content_is_published_from_the_wal(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(b"in the log")
    bench.manifest.inline[record.digest] = b"in the log"
    assert bench.publish(record).done
    assert (bench.root / PATH).read_bytes() == b"in the log"
    assert bench.staged() == []


def test_a_damaged_copy_here_is_not_published_as_good(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    [(_, place)] = bench.publish(record, "models/a").done
    path = bench.root / "models/a"
    path.write_bytes(b"!" + NEW[1:])
    os.utime(path, ns=(place.mtime_ns, place.mtime_ns))
    assert "damaged" in _failure(bench.publish(record, "models/b"))
    assert not (bench.root / "models/b").exists()


@pytest.mark.parametrize("suffix", ["-wal", "-shm", "-journal"])
def test_a_live_database_is_never_replaced(tmp_path: Path, suffix: str) -> None:
    bench = Bench(tmp_path)
    bench.write(f"games/1.db{suffix}", b"sidecar")
    assert _published_at(bench.publish(bench.arrive(NEW), "games/1.db", beside=BESIDE)) == BESIDE
    assert not (bench.root / "games/1.db").exists()


def test_a_snapshot_that_fails_its_check_is_refused(tmp_path: Path) -> None:
    checked = []

    def quick_check(path: Path) -> str | None:
        checked.append(path.read_bytes())
        return "page 3 is malformed" if len(checked) == 1 else None

    bench = Bench(tmp_path, quick_check=quick_check)
    record = bench.arrive(NEW, record_of(NEW, meta=(("snapshot", "sqlite"),)))
    assert "page 3 is malformed" in _failure(bench.publish(record, "games/1.db"))
    assert bench.publish(record, "games/1.db").done
    assert checked == [NEW, NEW]


@pytest.mark.parametrize(
    "path",
    [
        "../out",
        "/etc/passwd",
        "a/../../out",
        "a\0b",
        "x" * 300,
        "a//b",
        "",
        ".spore/store",
        ".spore/versions/x",
        "a/\udcff",
        "/".join(["deep"] * 300),
    ],
)
def test_paths_outside_the_root_or_inside_dot_spore_are_rejected(tmp_path: Path, path: str) -> None:
    bench = Bench(tmp_path)
    before = sorted(tmp_path.rglob("*"))
    _failure(bench.publish(bench.arrive(b"x"), path))
    after = sorted(p for p in tmp_path.rglob("*") if p.parent.name != "here")
    assert after == before


def test_a_folder_exchanged_for_a_link_meanwhile_is_noticed(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()

    class Racing(FileLayer):
        def rename_new(self, source: Path, target: Path) -> None:
            if target.name == "best.pth":
                target.parent.rename(target.parent.with_name("gone"))
                target.parent.symlink_to(outside)
            super().rename_new(source, target)

    bench = Bench(tmp_path, Racing())
    assert "follows no links" in _failure(bench.publish(bench.arrive(NEW)))


def test_publishing_into_a_shared_store_claims_the_file_for_all_members(tmp_path: Path) -> None:
    bench = Bench(tmp_path, node="node-a", shared=True)
    bench.publish(bench.arrive(NEW))
    other = Bench(tmp_path, node="node-b", shared=True)
    with pytest.raises(ClaimedElsewhereError, match="node-a"):
        other.blobstore.accept_file(PATH)
    [(_, place)] = bench.publish(bench.arrive(OLD), None).done
    assert place.path.endswith(".node-a")


def test_a_shared_root_peers_replica_is_replaced_by_a_newer_version(tmp_path: Path) -> None:
    """Otherwise a group whose members take turns receiving would always show the first version."""
    first, second = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    first.publish(first.arrive(OLD))
    outcome = second.publish(second.arrive(NEW))
    assert outcome.failed == ()
    assert (second.root / PATH).read_bytes() == NEW
    [(path, moved)] = outcome.moved
    assert (path, moved.private, (second.root / moved.path).read_bytes()) == (PATH, True, OLD)


def test_a_users_file_stays_whichever_member_of_a_group_accepted_it(tmp_path: Path) -> None:
    first, second = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    first.write(PATH, OLD)
    accepted = first.blobstore.accept_file(PATH)
    assert accepted.place is not None
    first.blobstore.recorded(accepted.place)
    assert _published_at(second.publish(second.arrive(NEW), beside=BESIDE)) == BESIDE
    assert (second.root / PATH).read_bytes() == OLD


@pytest.mark.main
@pytest.mark.system
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
@pytest.mark.parametrize("count", [1, SYNC_EACH_MAX + 1])
def test_a_call_that_fails_loses_nothing_and_the_next_publication_works(tmp_path: Path, code: int, count: int) -> None:
    verbs = {"open", "fsync", "syncfs", "fsync_dir", "rename", "link", "unlink", "mkdir", "fchmod", "pread", "pwrite"}
    for at in range(1, 400):
        failing = FailingFiles(verbs=verbs, at=10**9, code=code)
        bench = Bench(tmp_path / str(at), failing)
        old = bench.arrive(OLD, record_of(OLD, hlc=1))
        bench.publish(old)
        new = bench.arrive(NEW, record_of(NEW, hlc=2))
        contents = [b"small %d" % n for n in range(count - 1)]
        small = [record_of(content, f"npz/{n}") for n, content in enumerate(contents)]
        bench.blobstore.arrive_small(list(zip(small, contents, strict=True)))
        items = [Publication(new, PATH), *(Publication(r, f"training/{n}") for n, r in enumerate(small))]
        failing.at = failing.calls + 1 + at * (1 if count == 1 else 3)
        bench.manifest.commit(bench.blobstore.publish(items))
        if not failing.has_failed:
            return
        assert (bench.root / PATH).read_bytes() in (OLD, NEW)
        assert bench.read(old.digest) == OLD
        for record, content in zip(small, contents, strict=True):
            bench.arrive(content, record)
        with closing(bench.blobstore.partial(bench.arrive(NEW, new))) as again:
            assert again.complete, "what failed to sync can be brought again"
        outcome = bench.blobstore.publish(items)
        assert outcome.failed == ()
        assert (bench.root / PATH).read_bytes() == NEW
        assert bench.read(old.digest) == OLD
        assert bench.read(new.digest) == NEW
        bench.blobstore.close()
    pytest.fail("a publication needs fewer calls")
