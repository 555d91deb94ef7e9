"""A download of a backup names the data that the backup has only below `.spore/`."""

import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from node.backup.bucket_copy import BucketCopy
from node.backup.streams.archive import StreamArchive
from node.backup.streams.targets import BucketTarget
from node.copying.bucket_jobs import omissions
from node.objectstore.values import InMemory
from node.reader.backups.layout import folder_of
from protocol.chunks import digest_of
from protocol.values import Record
from tests.support.components.stream_backups import NEW, STREAM
from tests.support.servers.buckets import STORES

pytestmark = [pytest.mark.main, pytest.mark.system]

NAME = "game/gpu/games/play.db"


@pytest.fixture
def copy() -> Iterator[BucketCopy]:
    with STORES["s3"]() as store, store.open(f"{store.new_bucket()}/backup") as bucket:
        yield BucketCopy(bucket)


def omitted(copy: BucketCopy, source: str = "") -> list[str]:
    found = omissions.omissions(copy.bucket, copy.keys.prefix + source)
    return [each.key.removeprefix(copy.keys.prefix) for each in found]


@pytest.mark.parametrize("path", [NAME, "gpu/play.db"], ids=["all kinds", "folder"])
def test_a_stream_is_named_until_it_has_a_current_whole_copy(copy: BucketCopy, path: str, monkeypatch) -> None:
    snapshot = replace(NEW, records=tuple(replace(r, name=r.name.replace(STREAM, NAME)) for r in NEW.records))
    archive = StreamArchive(BucketTarget(copy.bucket), folder_of(NAME))
    key, content = snapshot.encode()
    archive.target.write(archive.folder + key, InMemory(content))
    assert omitted(copy) == omitted(copy, "game/gpu/") == omitted(copy, NAME) == [NAME]
    assert omitted(copy, "gpu/play.db") == ["gpu/play.db"]
    assert omitted(copy, "gpu/")
    assert omitted(copy, "model/") == omitted(copy, NAME[:-1]) == []

    whole = Record(NAME, snapshot.index.hlc - 1, "a", *digest_of(b"1"), 1)
    copy.put(whole, path, True, InMemory(b"1"))
    assert omitted(copy) == [], "a file in use may lag"
    monkeypatch.setattr(omissions, "OPEN_SECONDS_MAX", -time.time())
    assert omitted(copy) == [NAME]
    copy.put(replace(whole, hlc=snapshot.index.hlc), path, True, InMemory(b"1"))
    assert omitted(copy) == []


def test_a_deleted_stream_is_not_named(copy: BucketCopy) -> None:
    archive = StreamArchive(BucketTarget(copy.bucket), folder_of(STREAM))
    key, content = NEW.encode()
    archive.target.write(archive.folder + key, InMemory(content))
    assert omitted(copy) == [STREAM]
    archive.mark_removed(key)
    assert omitted(copy) == []


def test_an_outdated_object_is_named_for_each_source_that_contains_it(copy: BucketCopy) -> None:
    copy.bucket.put(f"{copy.keys.prefix}model/best/a", b"old")
    copy.bucket.put(f"{copy.keys.prefix}.spore/newer/model/best/a/20270101T000000Z-a-0", b"new")
    for source in ("", "model/", "model/best/", "model/best/a"):
        assert omitted(copy, source) == ["model/best/a"]
    assert omitted(copy, "model/other/") == []
