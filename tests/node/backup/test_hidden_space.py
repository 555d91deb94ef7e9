"""What S3 bills besides its listed objects: old versions, unfinished uploads, and a request for each part."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.backup.bucket_copy import BucketCopy
from node.backup.removal import erase_hidden, erase_noncurrent, erase_versions
from node.backup.streams.space import hidden_bytes
from node.backup.streams.targets import BucketTarget
from node.objectstore import uploads
from node.objectstore.bucket import Bucket
from node.objectstore.values import ANYTHING, BucketDeniedError, BucketError, InMemory
from node.reader.backups.layout import folder_of
from node.run.agent.bucket import lease_key
from node.run.agent.stored_runs import StoredRuns
from protocol.chunks import digest_of
from protocol.retention.cleanup import Request
from protocol.values import Record
from tests.support.servers.buckets import Store, s3_store
from tests.support.servers.gates import Asked, error

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def store() -> Iterator[Store]:
    with s3_store() as served:
        yield served


@pytest.fixture
def bucket(store: Store) -> Iterator[Bucket]:
    store.gate.reset()
    with store.open(store.new_bucket()) as opened:
        store.sdk.put_bucket_versioning(Bucket=opened.location.bucket, VersioningConfiguration={"Status": "Enabled"})
        yield opened


def is_part(asked: Asked) -> bool:
    return "partNumber" in asked.query and asked.size > 1 << 20


@pytest.mark.main
def test_a_purge_frees_old_versions_and_unfinished_uploads_below_its_prefix(bucket: Bucket) -> None:
    for key in ("run/kept", "run/kept", "run/deleted", "other", "other"):
        bucket.put(key, b"12345", ANYTHING)
    bucket.delete("run/deleted")
    unfinished = uploads.MultipartUpload(bucket, "run/large", InMemory(bytes(3 * uploads.PART_BYTES)), "1")
    unfinished.begin()
    unfinished.send(1)
    assert 10 <= hidden_bytes(bucket, ["run/"]) - uploads.PART_BYTES < 100  # with the label of the upload
    erase_hidden(bucket, ["run/"])
    assert hidden_bytes(bucket, [""]) == 5
    assert [old.key for old in bucket.noncurrent("")] == ["other"]
    assert [info.key for info in bucket.objects("")] == ["other", "run/kept"]


def test_a_repeated_purge_covers_all_directories_of_its_run_and_no_other_run(bucket: Bucket, tmp_path: Path) -> None:
    lease = json.dumps({"state": "stopped", "watches": ["run7/dir-logs"]}).encode()
    own = lease_key(bucket, "run7")
    others = [lease_key(bucket, "run7.json"), bucket.location.key(folder_of("watch/run7_b") + "parts/00")]
    further = bucket.location.key(folder_of("watch/run7/dir-logs") + "parts/00")
    for key in 2 * [own, further, *others]:
        bucket.put(key, lease, ANYTHING)
    bucket.delete(further)  # by a purge whose keys could not delete versions
    StoredRuns(tmp_path, BucketTarget(bucket)).remove("run7", Request(purge=True))
    assert {old.key for old in bucket.noncurrent("")} == {*others}


@pytest.mark.parametrize("denied", ["versions", "versionId"])
def test_a_purge_without_the_rights_names_the_lifecycle_rule_and_revives_nothing(
    store: Store, bucket: Bucket, denied: str
) -> None:
    bucket.put("a", b"a")
    bucket.get("a")
    bucket.delete("a")
    store.gate.fail(1, error(403, "AccessDenied"), lambda asked: denied in asked.query)
    with pytest.raises(BucketDeniedError, match="NoncurrentVersionExpiration"):
        erase_hidden(bucket, [""])
    assert bucket.stat("a") is None


def test_a_bucket_without_versions_needs_no_right_to_list_them(store: Store) -> None:
    with store.open(store.new_bucket()) as bucket:
        bucket.put("a", b"a")
        bucket.get("a")
        store.gate.fail(1, error(403, "AccessDenied"), lambda asked: "versions" in asked.query)
        erase_hidden(bucket, [""])


def test_the_erasure_of_a_file_leaves_the_old_versions_of_similar_names(bucket: Bucket) -> None:
    copy = BucketCopy(bucket)
    for name in ("model/a", "model/a.bak", "model/a/b"):
        for hlc in (1, 2):
            content = b"%d" % hlc
            copy.put(Record(name, hlc, "gpu", *digest_of(content), 1), name, True, InMemory(content))
    erase_noncurrent(bucket, erase_versions(copy, "model/a", "model/a", 2))
    assert [old.key for old in bucket.noncurrent("")] == ["model/a.bak", "model/a/b"]


def test_only_a_fast_link_gets_wide_parts_and_a_slow_one_continues_them(
    store: Store, bucket: Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "PART_BYTES", 5 << 20)
    monkeypatch.setattr(uploads, "WIDE_PART_BYTES", 6 << 20)
    target = BucketTarget(bucket)
    source = InMemory(bytes(24 << 20))

    def sent_mib(key: str) -> list[int]:
        store.gate.reset()
        target.write(key, source)
        return sorted(asked.size >> 20 for asked in filter(is_part, store.gate.seen))

    assert sent_mib("first") == [4, 5, 5, 5, 5]
    assert sent_mib("second") == [6, 6, 6, 6]
    store.gate.fail(1, error(400, "Broken"), lambda asked: is_part(asked) and asked.query["partNumber"] == "4")
    with pytest.raises(BucketError):
        target.write("third", source)
    bucket.control.pool.uploads.bytes_per_second = 100_000
    assert sent_mib("third") == [6]
    assert sent_mib("fourth") == [4, 5, 5, 5, 5]
