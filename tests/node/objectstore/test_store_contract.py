"""The contract for every S3 store, checked with boto3 on four real servers and on imitations of others.

Each real server has one test, so that it starts once however the tests are distributed.
"""

import gzip
import hashlib
import json
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from node.backup.bucket_copy import BucketCopy
from node.backup.streams.archive import StreamArchive, StreamReader
from node.backup.streams.targets import BucketTarget
from node.copying.bucket_jobs import local
from node.copying.bucket_jobs.jobs import State, TransferJob
from node.copying.bucket_jobs.upload_dir import opened
from node.copying.mirror.endpoint.access import login_access
from node.objectstore import s3, uploads
from node.objectstore.bucket import LABEL_BYTES
from node.objectstore.features import Features, probe
from node.objectstore.locations import read_location
from node.objectstore.opening import open_bucket
from node.objectstore.uploads import PART_BYTES, VERSION, MultipartUpload, upload
from node.objectstore.values import (
    BucketCredentialsError,
    BucketError,
    BucketUnusableError,
    InMemory,
    ObjectConflictError,
    RequestControl,
)
from node.reader.backups.layout import part_key
from protocol.chunks import digest_of
from protocol.composites import position_of
from protocol.retention.backup_retention import surplus_documents, surplus_parts
from protocol.values import Record
from tests.support.clusters.transfers import Command, contents_of, fill
from tests.support.components.stream_backups import BY_WRITER, FOLDER, NEW, OLD, epochs
from tests.support.servers import imitations
from tests.support.servers.buckets import Store, s3_store
from tests.support.servers.gates import Asked, Gate, Reply, error
from tests.support.servers.s3_servers import SERVERS, real_store

pytestmark = pytest.mark.system

LARGE = random.Random(1).randbytes(2 * PART_BYTES + 12_345)
ALL = Features(conditions=True, metadata=True, copies=True, upload_listing=True)
VERIFYING_CRCS = ("garage", "seaweedfs")
FEATURES = {
    "garage": replace(ALL, conditions=False),
    "rclone": replace(ALL, conditions=False),
    "no conditions": replace(ALL, conditions=False),
    "no metadata": replace(ALL, metadata=False),
    "no copies": replace(ALL, copies=False),
    "no listing of uploads": replace(ALL, upload_listing=False),
}


@pytest.fixture(scope="module")
def served() -> Iterator[Store]:
    with s3_store() as store:
        yield store


@pytest.fixture
def store(served: Store) -> Store:
    served.gate.reset()
    return served


def transferred(store: Store, source: object, destination: object) -> State:
    """Run a transfer in this process, and return its state."""
    order, state = TransferJob(str(source), str(destination)), State()
    with (
        patch.dict(os.environ, store.env),
        local.prepared(order, "", read_location(order.url), login_access(), None) as direction,
    ):
        local.run(direction, "", state)
    return state


def moved(store: Store, source: object, destination: object) -> int:
    state = transferred(store, source, destination)
    assert state.failures == []
    return state.chunks[-1].files


def record_of(content: bytes, second: int) -> Record:
    return Record("model/a b+ü.pt", (1_800_000_000 + second) * 1000 << 16, "gpu-1", *digest_of(content), len(content))


def check_conditions(store: Store, url: str, features: Features) -> None:
    with store.open(url) as bucket:
        assert [probe(bucket, "probe", b"text") for _ in range(2)] == [features, features]
        first = bucket.put("a", b"first")
        bucket.put("a", b"second", first)
        for replaces in (None, first):
            with pytest.raises(ObjectConflictError):
                bucket.put("a", b"third", replaces)
        assert (bucket.get("a") or "")[1] == b"second"
        with pytest.raises(ObjectConflictError):
            bucket.read(first, bytes)
    with store.open(url) as restarted:
        assert probe(restarted, "probe", b"text") == features


def check_transfers(store: Store, url: str, folder: Path) -> None:
    files = {"model/w": b"1", "model.json": b"1", "a b+ü%20": b"1", "empty": b"", "large": LARGE}
    files |= {f"z{number}": b"1" for number in range(30)}
    assert moved(store, fill(folder / "up", files), f"{url}/t") == len(files)
    changed = {"model.json": b"2", "model/w": b"2", "z1": b"2"}
    assert moved(store, fill(folder / "up", changed), f"{url}/t") == len(changed)
    assert moved(store, f"{url}/t", folder / "down") == len(files)
    assert contents_of(folder / "down") == store.contents(f"{url}/t") == files | changed


def check_versions(store: Store, url: str) -> None:
    with store.open(f"{url}/backup") as bucket:
        copy = BucketCopy(bucket)
        copy.probe()
        for second in (1, 3, 2):
            record = record_of(content := b"version %d" % second, second)
            copy.put(record, record.name, True, InMemory(content))
    found = {key: content for key, content in store.contents(f"{url}/backup").items() if "README" not in key}
    kept = [b"version 1", b"version 2"]
    if not bucket.enforces_conditions:
        kept.append(b"version 3")
    assert (found.pop(record.name), sorted(found.values())) == (b"version 3", kept)


def check_streams(store: Store, url: str) -> None:
    """Upload two snapshots, prune the older one, and read the newer one."""
    with store.open(f"{url}/streams") as bucket:
        archive = StreamArchive(target := BucketTarget(bucket), FOLDER)
        for snapshot in (OLD, NEW):
            for part in snapshot.records:
                target.write(FOLDER + part_key(part.digest), InMemory(b"%d" % position_of(part.name).number))
            archive.add_snapshot(snapshot)
        known, inventory = epochs(NEW, retirement=BY_WRITER), archive.survey()
        documents = surplus_documents(known, inventory.backup)
        archive.prune(documents, surplus_parts(known, inventory.backup, documents, (), time.time()))
        reader, restored = StreamReader(target, FOLDER), bytearray()
        assert list(reader.survey().verified.values()) == [NEW]
        for part in NEW.records:
            reader.read(part, restored.extend)
    assert (restored, len(store.contents(f"{url}/streams"))) == (b"134", len(NEW.records) + 1)


def check_resumption(store: Store, url: str) -> None:
    """An upload resumes before its last part, and after it, when the label is gone. Other content is not mixed in."""
    with store.open(url) as bucket:
        for key, parts, left_bytes in (("a b+c", [2], len(LARGE) - PART_BYTES), ("all", [1, 2, 3], 0)):
            interrupted = MultipartUpload(bucket, key, InMemory(LARGE), "v1")
            interrupted.begin()
            for number in parts:
                interrupted.send(number)
            assert not MultipartUpload(bucket, key, InMemory(b"?" + LARGE[1:]), "v2").find()
            before = bucket.control.sent_bytes
            upload(bucket, key, InMemory(LARGE), "v1")
            assert (bucket.control.sent_bytes - before, (bucket.get(key) or "")[1]) == (left_bytes, LARGE)
        assert bucket.unfinished("") == []


def check_crcs(store: Store, url: str) -> bool:
    """Upload with the test for CRCs, and return its result. A part that is damaged on its way must be rejected."""

    def damaged(asked: Asked, forward: Callable[[], Reply]) -> Reply:
        asked.body = asked.body[:500] + bytes([asked.body[500] ^ 1]) + asked.body[501:]
        return forward()

    store.gate.fail(1, damaged, lambda asked: asked.size > PART_BYTES - 1)
    with store.open(url) as bucket, patch.object(s3, "PROBED_BYTES_MIN", 0):
        upload(bucket, "crc", InMemory(LARGE), "1")
        assert ((bucket.get("crc") or "")[1], bucket.control.retries) == (LARGE, 1)
        return bucket.verifies_crc


def check_uploads_of_the_release(store: Store, url: str, folder: Path) -> None:
    """Release 0.2 labels an upload with part 10,000. Ceph cannot complete that upload, and the others resume it."""
    with closing(opened(str(fill(folder, {"old": LARGE}) / "old"), login_access())) as source:
        metadata = {VERSION: source.version}
    label = hashlib.sha256(json.dumps([len(LARGE), [0, PART_BYTES], metadata]).encode()).digest()[:LABEL_BYTES]
    place = {"Bucket": read_location(url).bucket, "Key": "released/old"}
    place["UploadId"] = store.sdk.create_multipart_upload(**place, Metadata=metadata)["UploadId"]
    store.sdk.upload_part(**place, PartNumber=10_000, Body=label + bytes(int.from_bytes(label[:2]) % 4096))
    store.sdk.upload_part(**place, PartNumber=1, Body=LARGE[:PART_BYTES])
    store.gate.seen.clear()
    assert moved(store, folder, f"{url}/released") == 1
    assert any(asked.method == "POST" and asked.query.get("uploadId") == place["UploadId"] for asked in store.gate.seen)
    assert store.contents(f"{url}/released") == {"old": LARGE}
    with store.open(url) as bucket:
        assert bucket.unfinished("released/") == []


@pytest.mark.main(cases=["garage"])
@pytest.mark.slow(cases=["ceph", "seaweedfs", "rclone"])
@pytest.mark.parametrize("name", SERVERS)
def test_a_real_server_keeps_the_contract(name: str, tmp_path: Path) -> None:
    with real_store(name, tmp_path / "server") as (store, _):
        url = store.new_bucket()
        check_conditions(store, url, FEATURES.get(name, ALL))
        check_transfers(store, url, tmp_path)
        check_versions(store, url)
        check_streams(store, url)
        check_resumption(store, url)
        assert check_crcs(store, url) == (name in VERIFYING_CRCS)
        check_uploads_of_the_release(store, url, tmp_path / "released")
        with open_bucket(read_location(url, region="eu-west-9"), env=store.env) as bucket:
            assert bucket.stat("a") is not None
        for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            store.gate.rule = lambda asked, _: store.gate._of_store(asked)  # the server checks the signature
            wrong = store.env | {variable: store.env[variable][:-1] + "1"}
            with open_bucket(read_location(url), env=wrong) as bucket, pytest.raises(BucketCredentialsError):
                bucket.stat("a")
        with store.open(url) as bucket:
            assert bucket.noncurrent("t/") == []


@pytest.mark.slow
@pytest.mark.parametrize("name", imitations.WRITABLE)
def test_an_imitated_store_keeps_the_contract(name: str, store: Store, tmp_path: Path) -> None:
    url, store.gate.rule = store.new_bucket(), imitations.WRITABLE[name]
    check_conditions(store, url, FEATURES.get(name, ALL))
    check_transfers(store, url, tmp_path)
    if name != "no metadata":
        check_versions(store, url)
        check_streams(store, url)
        return
    with store.open(url) as bucket, pytest.raises(BucketUnusableError, match="keeps no object metadata"):
        BucketCopy(bucket).probe()


@pytest.mark.slow
def test_a_store_that_allows_few_parts_gets_larger_ones(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (s3, uploads):
        monkeypatch.setattr(module, "COMMON_PARTS_MAX", 2)
    url, store.gate.rule = store.new_bucket(), imitations.with_few_parts(2)
    store.gate.fail(1, error(400, "Broken"), lambda asked: asked.method == "POST" and "uploadId" in asked.query)
    assert len(transferred(store, fill(tmp_path, {"a": LARGE}), url).failures) == 1
    assert moved(store, tmp_path, url) == 1
    assert (store.contents(url), store.unfinished(url)) == ({"a": LARGE}, [])
    assert store.gate.uploaded_bytes(url) < len(LARGE) + 1000


@pytest.mark.main
def test_a_label_is_never_taken_for_a_last_part_of_its_size(store: Store) -> None:
    url, content = store.new_bucket(), LARGE[: 2 * PART_BYTES + s3.LABEL_SIZES[0]]
    with store.open(url) as bucket:
        MultipartUpload(bucket, "a", InMemory(content), "v1").begin()
        upload(bucket, "a", InMemory(content), "v1")
    assert store.contents(url) == {"a": content}


def test_a_gzip_object_arrives_as_stored_through_a_cdn_that_unpacks_it(store: Store, tmp_path: Path) -> None:
    url, text = store.new_bucket(), b"a line\n" * 1000
    store.write(f"{url}/logs/a", packed := gzip.compress(text))
    store.gate.rule = imitations.unpacking(text)
    assert moved(store, f"{url}/logs/a", tmp_path / "one") == moved(store, f"{url}/logs", tmp_path) == 1
    assert contents_of(tmp_path) == {"one": packed, "a": packed}


def test_a_redirect_is_followed_without_credentials(store: Store) -> None:
    url = store.new_bucket()
    store.write(f"{url}/a", b"weights")
    with closing(Gate(0, "s3")) as edge, store.open(url) as bucket:
        edge.rule = lambda asked, _: Reply(206, {"content-range": "bytes 0-6/7", "etag": '"its own"'}, b"weights")
        store.gate.fail(9, Reply(302, {"location": f"{edge.url}/x?signed=1"}), lambda asked: asked.method == "GET")
        assert (bucket.get("a") or "")[1] == b"weights"
        assert [(asked.target, *sorted(asked.headers)) for asked in edge.seen] == [
            ("/x?signed=1", "accept-encoding", "host", "range", "user-agent")
        ]
        for reply, words in (
            (error(404, "NoSuchKey"), "which answers 404"),
            (Reply(307, {"location": "/again"}), "more than 5 times"),
            (Reply(302, {"location": "file:///x"}), "invalid or unencrypted"),
            (Reply(200, {}, b"a login page"), "another size"),
        ):
            edge.rule = lambda asked, _, reply=reply: reply
            with pytest.raises(BucketError, match=words):
                bucket.get("a")


def test_markers_and_spores_own_objects_are_not_downloaded(store: Store, tmp_path: Path) -> None:
    url, files = store.new_bucket(), {"train/a/0": b"0", "train.txt": b"", "val": b""}
    for key, content in (files | {"train": b"", "train/a": b"", "test/": b"", "x/.spore/README.txt": b"x"}).items():
        store.write(f"{url}/{key}", content)
    assert moved(store, url, tmp_path) == len(files)
    assert contents_of(tmp_path) == files


@pytest.mark.main
def test_a_new_version_is_stored_although_the_old_one_is_archived(store: Store, tmp_path: Path) -> None:
    url, old, new = store.new_bucket(), record_of(b"old", 1), record_of(b"new", 2)
    with store.open(url) as bucket:
        copy = BucketCopy(bucket)
        copy.put(old, "a", True, InMemory(b"old"))
        store.gate.rule = imitations.archived
        stored = copy.put(new, "a", True, InMemory(b"new"))
        assert copy.find(new, "a", True) == copy.find(new, "a", False) == stored
    store.gate.reset()
    assert store.contents(url) == {"a": b"old", stored.removeprefix(f"{url}/"): b"new"}
    assert "/.spore/newer/a/" in stored
    assert ["not the newest version" in each.error for each in transferred(store, url, tmp_path).failures] == [True]
    single = transferred(store, f"{url}/a", tmp_path / "single")
    assert ["not the newest version" in each.error for each in single.failures] == [True]


def test_a_write_that_the_store_forgets_is_not_repeated(store: Store) -> None:
    url, store.gate.rule = store.new_bucket(), imitations.without_metadata
    with store.open(url) as bucket, pytest.raises(BucketError, match="does not report"):
        BucketCopy(bucket).put(record_of(b"content", 1), "a", True, InMemory(b"content"))
    assert store.gate.uploaded_bytes(url) == len(b"content")


def test_the_options_reach_the_store_through_a_plain_proxy(store: Store, tmp_path: Path) -> None:
    url, env = store.new_bucket(), store.env | {"http_proxy": store.gate.url, "no_proxy": "", "NO_PROXY": ""}
    options = ("--requester-pays", "--storage-class", "standard_ia", "--kms-key", "k", "--addressing", "virtual")
    store.gate.rule = lambda asked, _: Reply(404 if asked.method == "HEAD" else 200)
    Command(env, fill(tmp_path, {"a": b"a"}), url, "--endpoint", "http://store.invalid", "--json", *options).report()
    written = store.gate.seen[-1]
    assert written.target == f"http://{read_location(url).bucket}.store.invalid/a"
    assert all(asked.headers["x-amz-request-payer"] == "requester" for asked in store.gate.seen)
    names = ("storage-class", "server-side-encryption", "server-side-encryption-aws-kms-key-id")
    assert [written.headers[f"x-amz-{name}"] for name in names] == ["STANDARD_IA", "aws:kms", "k"]
    with pytest.raises(BucketUnusableError, match="addressing does not apply to gs"):
        open_bucket(replace(read_location("gs://b"), addressing="path"), RequestControl(), store.env)


@pytest.mark.parametrize("status", [403, 503])
def test_a_failure_of_a_plain_proxy_names_the_proxy(store: Store, status: int) -> None:
    env = store.env | {"http_proxy": store.gate.url, "no_proxy": "", "NO_PROXY": ""}
    store.gate.rule = lambda asked, _: Reply(status)
    bucket = open_bucket(read_location("s3://b", store.gate.url), RequestControl(patience_seconds=0), env)
    with bucket, pytest.raises(BucketError, match=r"proxy 127\.0\.0\.1; list the store in NO_PROXY"):
        bucket.stat("a")


def test_an_append_only_bucket_holds_a_backup(store: Store) -> None:
    """https://docs.aws.amazon.com/AmazonS3/latest/userguide/conditional-writes-enforce.html"""

    def append_only(asked: Asked, forward: Callable[[], Reply]) -> Reply:
        may_replace = asked.method == "PUT" and "if-none-match" not in asked.headers
        return error(403, "AccessDenied") if may_replace else forward()

    url, store.gate.rule = store.new_bucket(), append_only
    for second in (1, 2):
        with store.open(url) as bucket:
            copy = BucketCopy(bucket)
            assert copy.probe() == replace(ALL, copies=False)
            copy.put(record_of(b"content", second), f"file{second}", True, InMemory(b"content"))
    assert store.contents(url).keys() == {".spore/README.txt", "file1", "file2"}


def test_deleting_the_noncurrent_versions_leaves_only_the_current_ones(store: Store) -> None:
    with store.open(url := store.new_bucket()) as bucket:
        store.sdk.put_bucket_versioning(Bucket=bucket.location.bucket, VersioningConfiguration={"Status": "Enabled"})
        for key, content in (("p/a +", b"old"), ("p/a +", b"new!"), ("p/b", b"b"), ("q", b"1"), ("q", b"2")):
            store.write(f"{url}/{key}", content)
        bucket.delete("p/b")
        found = bucket.noncurrent("p/")
        assert [(old.key, old.size) for old in found] == [("p/a +", 3), ("p/b", 1), ("p/b", 0)]
        for old in found:
            bucket.delete_noncurrent(old)
        assert [old.key for old in bucket.noncurrent("")] == ["q"]
    assert store.contents(url) == {"p/a +": b"new!", "q": b"2"}
