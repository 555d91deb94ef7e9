"""Versions in a bucket: the readable key holds the newest, none is lost, and every reported object exists."""

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from random import Random

import pytest

from node.backup.bucket_copy import BucketCopy
from node.backup.contents import CheckedBytes
from node.backup.streams.targets import BucketTarget
from node.backup.verified_cache import FILE, LAST, VerifiedCache
from node.objectstore.backup_keys import Keys, metadata_of, record_in, version_in, version_of
from node.objectstore.uploads import WHOLE_BYTES_MAX
from node.objectstore.values import ANYTHING, Info, InMemory, ObjectConflictError, ObjectMissingError
from protocol.chunks import CHUNK_BYTES, Hasher, digest_of
from protocol.values import NO_DIGEST, Record, RecordKey, State
from storage.blobstore.blobs import InlineBlob
from storage.errors import BlobChangedError
from tests.support.servers.buckets import STORES, Store
from tests.support.servers.gates import Asked, Reply, error

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=["az", "az-*", "gs"])]

PATH = "model/a b+ü.pt"


@pytest.fixture(scope="module", params=STORES)
def served(request: pytest.FixtureRequest) -> Iterator[Store]:
    with STORES[request.param]() as store:
        yield store


class Place:
    def __init__(self, store: Store) -> None:
        self.store, self.url = store, f"{store.new_bucket()}/my fleet"
        self.copy = BucketCopy(store.open(self.url))

    def put(self, content: bytes, second: int, is_newest: bool = True) -> str:
        return self.copy.put(version(content, second), PATH, is_newest, InMemory(content))

    def holds(self, newest: bytes, *older: bytes) -> bool:
        found = self.store.contents(self.url)
        return found.pop(PATH) == newest and sorted(found.values()) == sorted(older)


@pytest.fixture
def place(served: Store) -> Iterator[Place]:
    served.gate.reset()
    made = Place(served)
    with made.copy.bucket:
        yield made


def version(content: bytes, second: int, name: str = PATH) -> Record:
    return Record(name, (1_800_000_000 + second) * 1000 << 16, "gpu-1", *digest_of(content), len(content))


def test_the_newest_version_gets_the_key_and_all_are_kept_in_any_upload_order(served: Store) -> None:
    for order in permutations((1, 2, 3)):
        place = Place(served)
        with place.copy.bucket:
            for second in (*order, order[0]):
                place.put(b"%d" % second, second)
            assert place.holds(b"3", b"1", b"2")
            found = [place.copy.find(version(b"%d" % second, second), PATH, True) for second in (1, 3, 4)]
        assert str(found[0]).startswith(f"{place.url}/.spore/versions/{PATH}/20270115T080001Z-gpu-1-")
        assert found[1:] == [f"{place.url}/{PATH}", None]


@pytest.mark.parametrize("size", [1, WHOLE_BYTES_MAX + 1])
def test_a_newer_version_that_wins_a_race_is_not_replaced(place: Place, size: int) -> None:
    def gives_the_name(asked: Asked) -> bool:
        return asked.key.endswith(f"fleet/{PATH}") and asked.method in ("PUT", "POST") and not in_parts & {*asked.query}

    def overtaken(asked: Asked, store: Callable[[], Reply]) -> Reply:
        place.put(b"3", 3)
        return store()

    in_parts = {"uploads", "partNumber", "blockid"}
    place.put(b"1", 1)
    place.store.gate.fail(1, overtaken, gives_the_name)
    assert "/.spore/versions/" in place.put(b"2" * size, 2)
    assert place.holds(b"3", b"1", b"2" * size)


@pytest.mark.main
@pytest.mark.parametrize("has_copies", [True, False])
def test_a_confirmed_version_survives_a_slower_writer_without_conditions(place: Place, has_copies: bool) -> None:
    if has_copies:
        place.copy.probe()
    bucket = place.copy.bucket
    bucket.takes_conditions = bucket.enforces_conditions = False
    assert place.put(b"3", 3) == f"{place.url}/{PATH}"
    # The slower writer found the key empty before that upload, and its request arrives now.
    bucket.put(f"my fleet/{PATH}", b"2", ANYTHING, metadata_of(version(b"2", 2)))
    found = [place.copy.record_of(bucket.stat(each.key) or each) for each in bucket.objects("")]
    assert version(b"3", 3) in found
    place.put(b"3", 3)
    assert place.store.contents(place.url)[PATH] == b"3"


@pytest.mark.main
def test_a_foreign_object_is_kept(place: Place) -> None:
    place.store.write(f"{place.url}/{PATH}", b"theirs")
    assert place.copy.find(version(b"theirs", 1), PATH, True) is None
    place.put(b"ours", 1)
    assert place.holds(b"ours", b"theirs")


@pytest.mark.main
def test_an_object_is_not_replaced_unless_it_was_copied_first(place: Place) -> None:
    place.put(b"1", 1)
    said_so = Reply(200, {"x-ms-copy-status": "success"})
    place.store.gate.fail(9, said_so, lambda asked: any(name.endswith("copy-source") for name in asked.headers))
    place.put(b"2", 2)
    assert place.holds(b"2", b"1")


@pytest.mark.main
def test_records_of_any_length_are_restored_and_a_delete_removes_no_object(place: Place) -> None:
    long = replace(version(b"x", 1, "model/" + "/".join(["é" * 100] * 5)), meta=(("said", "y" * 900),))
    gone = Record(PATH, 9 << 60, "b", NO_DIGEST, NO_DIGEST, 0, state=State.DELETED)
    records = [long, version(b"x", 1), replace(gone, hlc=version(b"", 2).hlc)]
    for record in records:
        place.copy.put(record, record.name, True, InMemory(b"x"))
    bucket = place.copy.bucket
    found = [place.copy.record_of(bucket.stat(each.key) or each) for each in bucket.objects("")]
    assert {*found} == {*records, None}
    assert place.store.contents(place.url)[PATH] == b"x"


@pytest.mark.main
def test_a_store_that_ignores_conditions_is_detected(place: Place) -> None:
    def heedless(asked: Asked, store: Callable[[], Reply]) -> Reply:
        stored = Reply(201 if place.url.startswith("az:") else 200)  # Azure answers Put Blob with "Created"
        return stored if asked.method == "PUT" else store()

    assert place.copy.probe().conditions
    assert BucketCopy(place.copy.bucket).probe().conditions
    place.store.gate.rule = heedless
    assert not BucketCopy(place.copy.bucket).probe().conditions


@pytest.mark.main
def test_keys_and_metadata_fit_every_name() -> None:
    random = Random(1)
    for _ in range(500):
        name = "spore-folder/k/" + "".join(random.choices('a/é"+ %\\字', k=random.randrange(1, 400)))
        record = replace(version(b"", 0, name), hlc=random.getrandbits(63), origin=random.choice(["a_1", "b" * 63]))
        keys, metadata = Keys("p" * random.randrange(256)), metadata_of(record)
        newest = keys.newest(name, record)
        longest = (keys.removed(newest, record), keys.listing(newest, record), keys.found(newest, name))
        assert max(len(key.encode()) for key in longest) <= 1024
        assert newest != keys.newest(f"{name}x", record)
        assert len(json.dumps(metadata)) < 1500
        assert version_in(Info(newest, 0, "", metadata=metadata)) == version_of(record)
        assert record_in(metadata) in (record, None)
        foreign = Info(newest, 0, "", metadata=dict.fromkeys(metadata, name))
        assert record_in(foreign.metadata) is version_in(foreign) is None


@pytest.mark.main
def test_corrupt_bytes_are_not_uploaded() -> None:
    content, hasher = Random(2).randbytes(2 * CHUNK_BYTES + 5), Hasher()
    hasher.update(content)
    leaves, view = hasher.finish()[2], memoryview(bytearray(CHUNK_BYTES + 9))
    assert CheckedBytes(InlineBlob(content), leaves).read_into(view, CHUNK_BYTES - 2) == CHUNK_BYTES + 7
    assert view[: CHUNK_BYTES + 7] == content[CHUNK_BYTES - 2 :]
    with pytest.raises(BlobChangedError):
        CheckedBytes(InlineBlob(content[:-1] + bytes([content[-1] ^ 1])), leaves).read_into(view, CHUNK_BYTES)


@pytest.mark.main
def test_the_verified_cache_prunes_dropped_versions_and_survives_a_bad_file(tmp_path: Path) -> None:
    one, two, three = (RecordKey(name, 1, "a") for name in "xyz")
    cache = VerifiedCache(tmp_path)
    for key in (one, two, three):
        cache.add("here", key)
    assert cache.keep_only("here", one, LAST, {three}) == {three}
    cache.close()
    cache = VerifiedCache(tmp_path)
    assert [cache.has("here", key) for key in (one, two, three)] == [True, False, True]
    assert not cache.has("there", one)
    cache.close()
    (tmp_path / FILE).write_bytes(b"no database" * 999)
    cache = VerifiedCache(tmp_path)
    cache.add("here", two)
    assert [cache.has("here", key) for key in (one, two)] == [False, True]
    cache.close()


def test_an_archived_version_does_not_count_and_is_uploaded_again(place: Place) -> None:
    archived: set[str] = set()

    def archiving(asked: Asked, store: Callable[[], Reply]) -> Reply:
        if asked.key not in archived:
            return store()
        if asked.method != "HEAD":
            reply = store()
            archived.difference_update([asked.key] if asked.method == "PUT" and reply.status < 300 else [])
            return reply
        reply = store()
        reply.headers |= {"x-amz-storage-class": "GLACIER", "x-ms-access-tier": "Archive"}
        return reply

    if place.store.scheme == "gs":
        pytest.skip("every storage class of GCS can be read at once")
    url = place.put(b"1", 1)
    place.store.gate.rule = archiving
    for _ in range(2):
        archived.update(asked.key for asked in place.store.gate.seen if asked.method == "PUT")
        assert place.copy.find(version(b"1", 1), PATH, True) is None
        assert place.put(b"1", 1) == url


def test_a_read_of_a_deleted_object_reports_it_as_missing_although_the_store_answers_412(place: Place) -> None:
    target = BucketTarget(place.copy.bucket)
    target.write("a", InMemory(b"a"))
    (listed,) = target.objects("")
    place.store.gate.fail(2, error(412, "PreconditionFailed"), lambda asked: asked.method == "GET")
    with pytest.raises(ObjectConflictError):
        target.read(listed, print)
    target.delete(["a"])
    with pytest.raises(ObjectMissingError):
        target.read(listed, print)
