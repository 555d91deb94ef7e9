"""The store and its claims: a shared root has one UUID, and only one node ingests each file."""

import errno
import os
import threading
from pathlib import Path
from uuid import UUID

import pytest

from storage.blobstore.claims import CLAIM_SECONDS_MAX, Claims
from storage.blobstore.store import open_store
from storage.errors import ClaimedElsewhereError, StoreRejectedError
from storage.files import FileLayer
from tests.support.disks.blobstores import failing_once
from tests.support.disks.recording import FailingFiles

MINE = b"mine" * 8  # a digest


def test_a_new_store_has_its_folders_and_a_uuid_that_stays(tmp_path: Path) -> None:
    first = open_store(tmp_path / "files", "node-a", FileLayer())
    again = open_store(tmp_path / "files", "node-a", FileLayer())

    assert first == again
    assert first.uuid == UUID((tmp_path / "files/.spore/store").read_text().strip()).bytes
    assert sorted(os.listdir(first.own)) == [".gitignore", "claims", "staging", "store", "versions"]
    assert os.listdir(first.own / "staging") == ["node-a"]


def test_members_that_open_a_shared_root_together_agree_on_one_uuid(tmp_path: Path) -> None:
    found = []
    barrier = threading.Barrier(6)

    def open_one(node: str) -> None:
        barrier.wait()
        found.append(open_store(tmp_path / "files", node, FileLayer(), shared=True).uuid)

    threads = [threading.Thread(target=open_one, args=(f"node-{n}",)) for n in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(found) == 6
    assert len(set(found)) == 1
    assert not [name for name in os.listdir(tmp_path / "files/.spore") if name.endswith(".new")]


@pytest.mark.parametrize("code", [errno.EPERM, errno.EIO])
def test_a_failed_link_does_not_replace_the_uuid_of_a_node_that_was_first(tmp_path: Path, code: int) -> None:
    first = []

    class Overtaken(FileLayer):
        def link(self, source, target):
            first.append(open_store(tmp_path, "node-a", FileLayer()).uuid)
            raise OSError(code, os.strerror(code))

    assert [open_store(tmp_path, "node-b", Overtaken()).uuid] == first


@pytest.mark.parametrize("content", [b"", b"not a uuid", b"\xff\xfe", b"x" * 4096])
def test_a_corrupt_store_file_is_rejected_with_advice(tmp_path: Path, content: bytes) -> None:
    open_store(tmp_path / "files", "node-a", FileLayer())
    (tmp_path / "files/.spore/store").write_bytes(content)

    with pytest.raises(StoreRejectedError, match="does not hold a UUID; restore it from a backup, or move it away"):
        open_store(tmp_path / "files", "node-a", FileLayer())


def test_a_dot_spore_that_is_a_symlink_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "files").mkdir()
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "files/.spore").symlink_to(tmp_path / "elsewhere")

    with pytest.raises(StoreRejectedError, match="not a plain folder"):
        open_store(tmp_path / "files", "node-a", FileLayer())


@pytest.mark.costly
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_store_that_failed_to_open_at_any_call_opens_afterwards(tmp_path: Path, code: int) -> None:
    verbs = {"open", "write", "fsync", "fsync_dir", "mkdir", "pread"}
    for at in range(1, 40):
        root = tmp_path / str(at)
        failing = FailingFiles(verbs=verbs, at=at, code=code)
        if not failing_once(lambda root=root, failing=failing: open_store(root, "node-a", failing)):  # type: ignore[misc]
            assert not failing.has_failed
            return
        assert open_store(root, "node-a", FileLayer()) == open_store(root, "node-a", FileLayer())
    pytest.fail("a store needs fewer than 40 calls to open")


def _claims(root: Path, node: str, shared: bool = True) -> Claims:
    return Claims(open_store(root, node, FileLayer(), shared), FileLayer())


def test_a_file_is_claimed_by_one_member_only(tmp_path: Path) -> None:
    a, b = _claims(tmp_path, "node-a"), _claims(tmp_path, "node-b")
    a.claim("games/1.db", 10, 77)
    a.claim("games/1.db", 10, 77)

    with pytest.raises(ClaimedElsewhereError, match="node-a claimed this file") as refused:
        b.claim("games/1.db", 10, 77)
    assert refused.value.claimer == "node-a"
    b.claim("games/1.db", 11, 78)  # another state of the file is another claim


def test_a_published_replica_cannot_be_claimed_by_another_member(tmp_path: Path) -> None:
    _claims(tmp_path, "node-a").note("models/m", 10, 77, MINE)

    with pytest.raises(ClaimedElsewhereError):
        _claims(tmp_path, "node-b").claim("models/m", 10, 77)


def test_a_replica_replaces_the_claim_of_an_identical_earlier_file(tmp_path: Path) -> None:
    a, b = _claims(tmp_path, "node-a"), _claims(tmp_path, "node-b")
    a.claim("models/m", 10, 77)
    a.record("models/m", 10, 77, MINE)
    assert not b.published("models/m", 10, 77)

    b.note("models/m", 10, 77, MINE)
    assert a.published("models/m", 10, 77)
    assert a.proves("models/m", 10, 77, MINE)


def _age_claims(claims: Claims) -> None:
    for path in claims.store.claims.iterdir():
        os.utime(path, (0, 0))


def test_a_recorded_claim_proves_only_its_own_digest(tmp_path: Path) -> None:
    a, b = _claims(tmp_path, "node-a"), _claims(tmp_path, "node-b")
    a.claim("models/m", 10, 77)
    b.record("models/m", 10, 77, MINE)  # b does not own the claim
    assert not b.proves("models/m", 10, 77, MINE)
    for _ in range(2):
        a.record("models/m", 10, 77, MINE)
    assert b.proves("models/m", 10, 77, MINE)
    assert not b.proves("models/m", 10, 78, MINE)
    assert not b.proves("models/m", 10, 77, bytes(32))  # another version of the same size
    _age_claims(a)
    with pytest.raises(ClaimedElsewhereError, match="node-a claimed this file"):
        b.claim("models/m", 10, 77, take_over=True)


def test_a_claim_distinguishes_replicas_from_users_files(tmp_path: Path) -> None:
    a, b = _claims(tmp_path, "node-a"), _claims(tmp_path, "node-b")
    a.claim("models/users", 10, 77)
    a.record("models/users", 10, 77, MINE)
    a.note("models/made", 10, 77, MINE)
    assert (b.proves("models/users", 10, 77, MINE), b.published("models/users", 10, 77)) == (True, False)
    assert (b.proves("models/made", 10, 77, MINE), b.published("models/made", 10, 77)) == (True, True)


def test_a_claim_can_be_taken_over_only_after_its_timeout(tmp_path: Path) -> None:
    a, b, c = (_claims(tmp_path, node) for node in ("node-a", "node-b", "node-c"))
    a.claim("games/1.db", 10, 77)
    with pytest.raises(ClaimedElsewhereError, match="node-a"):
        b.claim("games/1.db", 10, 77, take_over=True)
    _age_claims(a)
    b.claim("games/1.db", 10, 77, take_over=True)

    with pytest.raises(ClaimedElsewhereError, match="node-b"):
        c.claim("games/1.db", 10, 77, take_over=True)


def test_an_old_recorded_claim_is_released_unless_it_is_for_a_replica(tmp_path: Path) -> None:
    a, b = _claims(tmp_path, "node-a"), _claims(tmp_path, "node-b")
    for path in ("old", "new"):
        a.claim(path, 10, 77)
        a.record(path, 10, 77, MINE)
    a.note("made", 10, 77, MINE)
    for path in ("old", "made"):
        os.utime(a._path(path, 10, 77), (1_000, 1_000))
    for path in ("old", "new", "made"):
        b.release(path, 10, 77)
    assert [path for path in ("old", "new", "made") if a.proves(path, 10, 77, MINE)] == ["new", "made"]


def test_claims_of_a_week_ago_are_swept_and_others_stay(tmp_path: Path) -> None:
    claims = _claims(tmp_path, "node-a")
    claims.claim("old", 1, 1)
    claims.claim("new", 1, 1)
    old = claims._path("old", 1, 1)
    os.utime(old, (1_000, 1_000))

    assert claims.sweep(1_000 + CLAIM_SECONDS_MAX) == 0
    assert claims.sweep(1_001 + CLAIM_SECONDS_MAX) == 1
    assert not old.exists()
    with pytest.raises(ClaimedElsewhereError):
        _claims(tmp_path, "node-b").claim("new", 1, 1)


def test_a_store_of_one_node_needs_no_claims(tmp_path: Path) -> None:
    claims = _claims(tmp_path, "node-a", shared=False)
    claims.claim("games/1.db", 10, 77)
    claims.note("games/2.db", 10, 77, MINE)
    assert not claims.proves("games/2.db", 10, 77, MINE)

    assert claims.sweep(1e12) == 0
    assert os.listdir(tmp_path / ".spore/claims") == []
