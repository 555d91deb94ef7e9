"""A large upload reads its source once, if the store proves that it verifies a CRC. Any other store gets MD5s."""

import base64
import io
import random
import zlib

import pytest
from botocore.httpchecksum import AwsChunkedWrapper, Crc32Checksum

from node.objectstore import s3
from node.objectstore.checksums import TRAILER, trailer_headers, with_trailer
from node.objectstore.session import PIECE_BYTES, Body
from node.objectstore.uploads import PART_BYTES, upload
from node.objectstore.values import InMemory
from tests.support.servers.buckets import s3_store
from tests.support.servers.gates import Reply, error

LARGE = random.Random(1).randbytes(2 * PART_BYTES + 12_345)


@pytest.mark.parametrize("size", [1, 77, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 2 * PIECE_BYTES])
def test_the_framing_is_that_of_botocore_however_a_rate_limit_cuts_the_pieces(size):
    body, chance = Body.of(LARGE[:size]), random.Random(size)

    def slices():
        for piece in body.pieces():
            cut = chance.randrange(len(piece))
            yield from filter(None, (piece[:cut], piece[cut:]))

    sent = b"".join(map(bytes, with_trailer(body, slices())))
    assert sent == AwsChunkedWrapper(io.BytesIO(LARGE[:size]), Crc32Checksum, TRAILER, PIECE_BYTES).read()
    assert trailer_headers(body)["content-length"] == str(len(sent))


class Source:
    def __init__(self):
        self.size = len(LARGE)
        self.read_bytes = []
        self.is_changed = False

    def read_into(self, view, offset):
        self.read_bytes.append(len(view))
        return InMemory(LARGE).read_into(view, offset)

    def check(self):
        if self.is_changed:
            raise OSError("the file has changed")


def verifying(asked, store):
    """Verify a trailer as S3 does. moto only removes it."""
    if "x-amz-trailer" not in asked.headers:
        return store()
    framed, crc = io.BytesIO(asked.body), 0
    while size := int(framed.readline() or b"0", 16):
        crc = zlib.crc32(framed.read(size), crc)
        framed.readline()
    is_right = framed.readline().strip() == TRAILER.encode() + b":" + base64.b64encode(crc.to_bytes(4))
    return store() if is_right else error(400, "BadDigest")


def is_content(asked):
    return "partNumber" in asked.query and len(asked.body or b"") + asked.size > 1000


@pytest.fixture(scope="module")
def served():
    with s3_store() as store:
        yield store


@pytest.fixture
def store(served, monkeypatch):
    monkeypatch.setattr(s3, "PROBED_BYTES_MIN", 0)
    served.gate.reset()
    served.gate.rule = verifying
    return served


def uploaded(store):
    """Upload LARGE, and return how often it was read, and the number of retries."""
    url, source = store.new_bucket(), Source()
    with store.open(url) as bucket:
        upload(bucket, "a", source, "1")
    assert (store.contents(url), store.unfinished(url)) == ({"a": LARGE}, [])
    return sum(source.read_bytes) / len(LARGE), bucket.control.retries


@pytest.mark.system
def test_a_store_that_verifies_a_crc_needs_one_read(store):
    assert uploaded(store) == (1, 0)


@pytest.mark.system
@pytest.mark.parametrize("status", [None, 400, 403, 500, 501])
def test_a_store_that_ignores_or_rejects_a_crc_gets_md5s(store, status):
    store.gate.reset()
    if status:
        store.gate.fail(100, error(status, "Unknown"), lambda asked: "x-amz-trailer" in asked.headers)
    assert uploaded(store) == (2, 0)
    assert ["content-md5" in asked.headers for asked in filter(is_content, store.gate.seen)] == [True] * 3


@pytest.mark.system
@pytest.mark.parametrize("code", ["RequestTimeout", "InvalidArgument"])
def test_another_rejection_of_the_wrong_crc_proves_nothing(store, code):
    def rule(asked, forward):
        is_wrong = verifying(asked, lambda: None) is not None
        return error(400, code) if is_wrong else forward()

    store.gate.rule = rule
    assert uploaded(store) == (2, 0)


@pytest.mark.system
def test_a_gateway_that_takes_only_small_framed_parts_gets_md5s(store):
    store.gate.fail(100, error(411, "Length"), lambda asked: is_content(asked) and "x-amz-trailer" in asked.headers)
    assert uploaded(store)[0] > 2


@pytest.mark.system
def test_a_part_that_is_damaged_on_its_way_is_sent_again(store):
    def damaged(asked, forward):
        asked.body = asked.body[:500] + bytes([asked.body[500] ^ 1]) + asked.body[501:]
        return verifying(asked, forward)

    store.gate.fail(1, damaged, is_content)
    assert uploaded(store)[1] == 1


@pytest.mark.system
def test_a_store_whose_completion_demands_the_crcs_gets_the_object_again_with_md5s(store):
    refusal = Reply(400, {}, b"<Error><Code>InvalidRequest</Code><Message>Part 1 lacks its checksum</Message></Error>")
    store.gate.fail(1, refusal, lambda asked: asked.method == "POST" and "uploadId" in asked.query)
    assert uploaded(store)[0] == 3


@pytest.mark.system
def test_no_part_of_a_changed_source_is_stored(store):
    url, source = store.new_bucket(), Source()
    source.is_changed = True
    with store.open(url) as bucket:
        with pytest.raises(OSError, match="the file has changed"):
            upload(bucket, "a", source, "1")
        assert bucket.verifies_crc
        (unfinished,) = bucket.unfinished("a")
        assert [part.size for part in bucket.parts("a", unfinished.upload).values()] == [77]
