"""Tests the lock files of a shared root, and the test of its kernel locks."""

import os
from contextlib import ExitStack

import pytest

from storage import mounts
from storage.blobstore import lock_scope as scopes
from storage.blobstore import member_locks
from storage.blobstore.lock_scope import LockScope, LockTest, lock_scope
from storage.blobstore.store import open_store
from storage.errors import FileChangingError
from storage.files import FileLayer
from tests.support.components.command_line import until

KEY = "games/a.db"


@pytest.fixture
def store_of(tmp_path, monkeypatch):
    monkeypatch.setattr(member_locks, "WAIT_SECONDS_MAX", 0)
    monkeypatch.setattr(member_locks, "RENEW_SECONDS", 3600)
    return lambda node: open_store(tmp_path, node, FileLayer(), shared=True)


def can_lock(store, key=KEY):
    try:
        with store.locked(key):
            return True
    except FileChangingError:
        return False


def test_nodes_and_threads_change_a_replica_in_turn(store_of):
    first, second = store_of("a"), store_of("b")
    with first.locked(KEY):
        assert (can_lock(second), can_lock(first), can_lock(second, "other")) == (False, False, True)
    assert can_lock(second)
    assert os.listdir(first.claims) == []


def test_a_restarted_agent_takes_its_earlier_lock_at_once(store_of):
    with store_of("a").locked(KEY):
        assert can_lock(store_of("a"))


def test_a_lock_is_broken_only_once_its_renewals_stop(store_of, monkeypatch):
    monkeypatch.setattr(member_locks, "ABANDONED_SECONDS", 1e-9)
    first, second = store_of("a"), store_of("b")
    with first.locked(KEY):
        (file,) = first.claims.iterdir()
        for seconds in range(3):  # the holder's clock does not matter
            os.utime(file, (seconds, seconds))
            assert not can_lock(second)
        assert can_lock(second)


def test_a_holder_renews_its_lock(store_of, monkeypatch):
    monkeypatch.setattr(member_locks, "RENEW_SECONDS", 0.01)
    store = store_of("a")
    with store.locked(KEY):
        (file,) = store.claims.iterdir()
        os.utime(file, (0, 0))
        until(lambda: file.stat().st_mtime > 0)


def test_a_node_that_was_frozen_notices_its_loss_and_leaves_the_new_lock(store_of, monkeypatch):
    monkeypatch.setattr(member_locks, "ABANDONED_SECONDS", 0)
    first, second = store_of("a"), store_of("b")
    with ExitStack() as frozen:
        frozen.enter_context(first.locked(KEY))
        first.member_locks.confirm(KEY)
        with second.locked(KEY):
            with pytest.raises(FileChangingError):
                first.member_locks.confirm(KEY)
            frozen.close()
            second.member_locks.confirm(KEY)


def mount_as(monkeypatch, point, description):
    monkeypatch.setattr(mounts, "_mountinfo", lambda: f"1 0 0:1 / {point} rw - {description}")


@pytest.mark.parametrize(
    ("description", "is_shared", "scope"),
    [
        ("ext4 /dev/sda rw", False, LockScope.ALL_HOSTS),
        ("nfs4 nas:/ rw,vers=4.2,local_lock=none", True, LockScope.ALL_HOSTS),
        ("nfs nas:/x rw,vers=3,local_lock=flock", True, LockScope.ALL_HOSTS),
        ("nfs nas:/x rw,vers=3,nolock,local_lock=all", True, LockScope.ONE_HOST),
        ("nfs nas:/x rw,vers=3,local_lock=posix", True, LockScope.ONE_HOST),
        ("virtiofs volume rw", True, LockScope.UNKNOWN),
        ("fuse.sshfs nas:/x rw", True, LockScope.UNKNOWN),
    ],
)
def test_the_mount_decides_until_there_is_a_test(store_of, tmp_path, monkeypatch, description, is_shared, scope):
    mount_as(monkeypatch, tmp_path, description)
    assert mounts.mount_at(tmp_path).is_shared_volume == is_shared
    assert lock_scope(store_of("a")) is scope
    assert lock_scope(open_store(tmp_path, "alone", FileLayer())) is scope


def test_virtiofs_is_neither_a_server_nor_shared_as_a_sandboxes_root_directory(tmp_path, monkeypatch):
    mount_as(monkeypatch, "/", "virtiofs sandbox rw")
    assert not mounts.mount_at(tmp_path).is_shared_volume
    assert not mounts.mount_at(tmp_path).is_on_server


@pytest.mark.parametrize(
    ("is_seen", "peer_kernel", "scope"),
    [
        (True, b"other", LockScope.ALL_HOSTS),
        (False, b"other", LockScope.ONE_HOST),
        (True, b"same", LockScope.UNKNOWN),
        (False, b"same", LockScope.ONE_HOST),
    ],
)
def test_two_nodes_test_their_locks(store_of, tmp_path, monkeypatch, is_seen, peer_kernel, scope):
    mount_as(monkeypatch, tmp_path, "virtiofs volume rw")
    store = store_of("a")
    ours = LockTest(store, b"1", "b", b"2")
    theirs = LockTest(store_of("b"), b"2", "a", b"1")
    assert not ours.examine()
    with monkeypatch.context() as peer:
        peer.setattr(scopes, "_boot_id", lambda: peer_kernel)
        if not is_seen:
            peer.setattr(scopes.fcntl, "fcntl", lambda *_: None)
        theirs.begin()
    monkeypatch.setattr(scopes, "_boot_id", lambda: b"same")
    assert ours.examine()
    theirs.end()
    assert not ours.examine()
    assert lock_scope(store) is scope
    assert os.listdir(store.claims) == []


def test_one_node_without_locks_decides_for_the_root(store_of):
    store = store_of("a")
    store.lock_tests |= {"b": True, "c": False}
    assert lock_scope(store) is LockScope.ONE_HOST
