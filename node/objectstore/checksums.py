"""Sends a body with a CRC32 after it, so that it is read once, and needs no MD5 beforehand.

This is the `aws-chunked` encoding with an unsigned trailer, which AWS's SDKs use by default:
https://docs.aws.amazon.com/AmazonS3/latest/userguide/checking-object-integrity-upload.html#trailing-checksums
"""

import base64
from collections.abc import Iterable, Iterator

from zlib_ng import zlib_ng  # ten times as fast as the zlib of most Pythons

from node.objectstore.session import PIECE_BYTES, Body, Checksum, unretried

TRAILER = "x-amz-checksum-crc32"
PAYLOAD = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
_END = b"\r\n"


def trailer_headers(body: Body) -> dict[str, str]:
    whole_chunks, rest_bytes = divmod(body.size, PIECE_BYTES)
    framing_bytes = whole_chunks * len(_head(PIECE_BYTES) + _END) + len(_trailer(0))
    if rest_bytes:
        framing_bytes += len(_head(rest_bytes) + _END)
    return {
        "content-encoding": "aws-chunked",
        "content-length": str(body.size + framing_bytes),
        "x-amz-content-sha256": PAYLOAD,
        "x-amz-decoded-content-length": str(body.size),
        "x-amz-sdk-checksum-algorithm": "CRC32",
        "x-amz-trailer": TRAILER,
    }


def with_trailer(body: Body, slices: Iterable[memoryview]) -> Iterator[bytes | memoryview]:
    """Frame each of the body's pieces as a chunk. `slices` are those pieces, which a rate limit may have cut further.

    The store accepts nothing without the trailer, which is sent only if the source is unchanged.
    """
    crc = at = 0
    for content in slices:
        if at % PIECE_BYTES == 0:
            yield (_END if at else b"") + _head(min(PIECE_BYTES, body.size - at))
        crc = zlib_ng.crc32(content, crc)
        at += len(content)
        yield content
    unretried(body.source.check)
    yield _END + _trailer(crc ^ 1 if body.checksum is Checksum.WRONG_CRC else crc)


def _head(size: int) -> bytes:
    return b"%x" % size + _END


def _trailer(crc: int) -> bytes:
    return _head(0) + TRAILER.encode() + b":" + base64.b64encode(crc.to_bytes(4)) + _END + _END
