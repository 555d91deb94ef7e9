"""A finished replica appears with one inotify event, and an appended one grows in place, also across a crash."""

import errno
import os
import shutil
from contextlib import closing

import pytest

from node.base.host import inotify
from protocol.chunks import CHUNK_BYTES
from protocol.values import APPENDED_MARK
from storage.blobstore.safe_paths import signature_of
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench, record_of, some_bytes
from tests.support.disks.recording import FailingFiles, RecordingFiles, crash_states

PATH = "log.jsonl"
OLD = b"first\n" * 200
NEW = OLD + b"second\n" * 200


class Nfs(FileLayer):
    def rename_new(self, source, target):
        raise OSError(errno.EINVAL, "no flags")


class Killed(BaseException):
    pass


class KilledInAppend(FileLayer):
    def pwrite(self, fd, payload, offset):
        if offset == len(OLD):
            super().pwrite(fd, payload[:10], offset)
            raise Killed
        return super().pwrite(fd, payload, offset)


def publish(bench, content, mode=0o644, meta=(APPENDED_MARK,)):
    outcome = bench.publish(bench.arrive(content, record_of(content, mode=mode, meta=meta)), PATH)
    assert [place.path for _, place in outcome.done] == [PATH]


@pytest.mark.parametrize("size", [0, 100, 2 * CHUNK_BYTES])
@pytest.mark.parametrize("mode", [0o644, 0o444])
@pytest.mark.parametrize(("files", "event"), [(FileLayer, inotify.IN_MOVED_TO), (Nfs, inotify.IN_CLOSE_WRITE)])
def test_each_finished_file_causes_one_event(tmp_path, files, event, mode, size):
    bench = Bench(tmp_path, files())
    with closing(inotify.Inotify()) as reader:
        reader.add_watch(str(bench.root), inotify.IN_MOVED_TO | inotify.IN_CLOSE_WRITE)
        for content, expected in ((some_bytes(size), event), (some_bytes(size) + b"more", inotify.IN_MOVED_TO)):
            publish(bench, content, mode, meta=())
            assert [(mask & 0xFFF, name) for _, mask, name in reader.read(10)] == [(expected, PATH)]
            assert (bench.root / PATH).stat().st_mode & 0o777 == mode
    assert not bench.staged()


def test_a_users_new_file_is_not_overwritten_on_nfs(tmp_path):
    class Racing(Nfs):
        def link(self, source, target):
            if target.name == PATH:
                target.write_bytes(b"just now")
            super().link(source, target)

    bench = Bench(tmp_path, Racing())
    assert bench.publish(bench.arrive(OLD), PATH).done
    assert (bench.root / PATH).read_bytes() == b"just now"
    assert not bench.staged()


@pytest.mark.costly
def test_a_reader_gets_each_appended_byte_once_and_every_version_stays(tmp_path):
    bench = Bench(tmp_path)
    versions = [b"", OLD, NEW, NEW + some_bytes(2 * CHUNK_BYTES)]
    publish(bench, b"")
    with (bench.root / PATH).open("rb") as reader:
        read = b""
        for content in versions[1:]:
            publish(bench, content)
            read += reader.read()
            assert read == content
            assert bench.blobstore.knows(PATH, signature_of(os.fstat(reader.fileno())))
        publish(bench, b"F" + read[1:] + b"rewritten")
        assert not reader.read()
    assert [bench.read(record_of(content).digest) for content in versions] == versions
    assert not bench.withdrawn


def test_a_failed_append_becomes_a_rename(tmp_path):
    bench = Bench(tmp_path, files := FailingFiles(verbs={"pwrite"}, at=2, code=errno.ENOSPC))
    publish(bench, OLD)
    publish(bench, NEW)
    assert files.has_failed
    assert [bench.read(record_of(content).digest) for content in (OLD, NEW)] == [OLD, NEW]


@pytest.mark.costly
def test_a_power_loss_leaves_a_whole_version_at_the_path_and_keeps_the_older_one(tmp_path):
    before = Bench(tmp_path / "disk")
    publish(before, OLD)
    recorder = RecordingFiles(tmp_path / "disk")
    publish(Bench(tmp_path / "disk", recorder, before.manifest), NEW)
    recorder.mark("published")
    torn = 0
    for number, state in enumerate(crash_states(recorder, random_seeds=4)):
        after = Bench(state.write_to(tmp_path / str(number)))
        if (after.root / PATH).read_bytes() not in (OLD, NEW):
            torn += 1
            assert after.blobstore.is_replica(PATH), state.why
        after.blobstore.appends.recover_all()
        if state.marks or (after.root / PATH).read_bytes() != OLD:
            assert (after.root / PATH).read_bytes() == NEW, state.why
            assert (after.root / after.store.private_path(record_of(OLD).digest)).read_bytes() == OLD, state.why
    assert torn


def interrupted(tmp_path):
    """Return the second node of a shared root, whose first node was killed during an append."""
    first = Bench(tmp_path, KilledInAppend(), node="first", shared=True)
    publish(first, OLD)
    with pytest.raises(Killed):
        publish(first, NEW)
    return Bench(tmp_path, node="second", shared=True)


def test_another_node_of_the_root_completes_an_interrupted_append(tmp_path):
    second = interrupted(tmp_path)
    assert second.blobstore.is_replica(PATH)
    with (second.root / PATH).open("rb") as reader:
        read = reader.read()
        publish(second, NEW + b"third\n")
        assert read + reader.read() == NEW + b"third\n"


@pytest.mark.parametrize("content", [OLD + b"mine\n", OLD[:6], NEW + b"mine\n"], ids=["other", "shorter", "longer"])
def test_a_users_write_after_an_interrupted_append_stays(tmp_path, content):
    second = interrupted(tmp_path)
    second.write(PATH, content)
    second.blobstore.appends.recover_all()
    assert (second.root / PATH).read_bytes() == content
    assert not second.blobstore.is_replica(PATH)


def test_an_earlier_replica_that_a_user_copies_back_is_the_users_file(tmp_path):
    bench = Bench(tmp_path, shared=True)
    publish(bench, OLD)
    shutil.copy2(bench.root / PATH, tmp_path / "saved")
    publish(bench, NEW)
    assert bench.blobstore.is_replica(PATH)
    assert Bench(tmp_path, node="peer", shared=True).blobstore.is_replica(PATH)
    (tmp_path / "saved").rename(bench.root / PATH)
    assert not bench.blobstore.is_replica(PATH)
