"""Amazon S3 and compatible stores (MinIO, Ceph, R2, SeaweedFS).

The operations follow the API reference in botocore's `data/s3/2006-03-01/service-2.json`.

A listing of unfinished uploads shows neither their metadata nor their content. To find one again, spore uploads a label
(a hash that identifies the object) as an extra part that is never committed, and recognizes it by its ETag. If
encryption makes ETags opaque, the sizes of four such parts encode the label.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from html import escape
from typing import ClassVar
from urllib.parse import quote, unquote_plus, urlsplit
from xml.etree.ElementTree import Element

from node.objectstore.bucket import LABEL_BYTES, Bucket, Part, document_of, md5_header
from node.objectstore.session import Body, Reply, Request
from node.objectstore.signatures import sign_v4
from node.objectstore.values import (
    BucketDeniedError,
    BucketUnavailableError,
    Info,
    InMemory,
    ObjectMissingError,
    Replaces,
)

LABEL_PARTS = (10_000, 9_999, 9_998, 9_997)
PADDING_BYTES_MAX = 4096  # per label part, whose size encodes 12 bits
COPY_BYTES_MAX = 1 << 30  # per request: the permitted 5 GB would exceed the timeout; 5 TiB needs 5,120 parts
_MD5 = re.compile(r"[0-9a-f]{32}(-[0-9]+)?")
_REGION = re.compile(r"[a-z0-9-]{1,64}")


def url_at_aws(bucket: str, region: str) -> str:
    """Return a bucket's URL. A name with dots needs path style, as `*.s3.REGION.amazonaws.com` does not cover it."""
    host = f"s3.{region}.amazonaws.com{'.cn' if region.startswith('cn-') else ''}"
    return f"https://{bucket}.{host}" if re.fullmatch(r"[a-z0-9-]+", bucket) else f"https://{host}/{bucket}"


class S3(Bucket):
    META = "x-amz-meta-"
    # for keys in listings, since XML cannot hold every key
    ENCODING: ClassVar[dict[str, str]] = {"encoding-type": "url"}
    region = "us-east-1"

    def _sign(self, request: Request, path: str, headers: dict[str, str], now: float) -> str:
        query = request.query_text
        if (credential := self._credentials.current()).key:
            sign_v4(request.method, path, query, headers, credential, (self.region, "s3"), now)
        return query

    def recover(self, answer: Reply) -> bool:
        """Follow a redirect to the bucket's region, like `S3RegionRedirectorv2` in `botocore/utils.py`."""
        named = re.search(rb"<Region>([a-z0-9-]+)</Region>", answer.content)
        region = answer.headers.get("x-amz-bucket-region") or (named[1].decode() if named else "")
        if answer.status not in (301, 307, 400) or not _REGION.fullmatch(region):
            return super().recover(answer)
        if self._base.geturl() == url_at_aws(self.location.bucket, self.region):
            self._base = urlsplit(url_at_aws(self.location.bucket, region))
        self.region = region
        super().recover(answer)
        return True

    def _md5(self, headers: Mapping[str, str]) -> str:
        """Return the ETag if it is an MD5. With KMS or a customer key, it only looks like one."""
        etag = headers.get("etag", "").strip('"')
        opaque = "kms" in headers.get("x-amz-server-side-encryption", "")
        return etag if _MD5.fullmatch(etag) and not opaque else ""

    def _page(self, prefix: str, marker: str) -> tuple[list[Info], str]:
        query = {"list-type": "2", "prefix": prefix, **self.ENCODING}
        page = self._document(self._ask("GET", "", query | ({"continuation-token": marker} if marker else {})), "List")
        following = page.findtext("NextContinuationToken", "") if _is_truncated(page) else ""
        if _is_truncated(page) and not following:
            raise self._malformed()
        decoded = unquote_plus if page.findtext("EncodingType") == "url" else str
        return [self._listed(decoded(row.findtext("Key", "")), row) for row in page.iterfind("Contents")], following

    def _listed(self, key: str, row: Element) -> Info:
        etag = row.findtext("ETag", "").strip('"')
        try:
            modified = int(datetime.fromisoformat(row.findtext("LastModified", "")).timestamp())
        except (ValueError, OverflowError):
            raise self._malformed() from None
        md5 = etag if _MD5.fullmatch(etag) else ""
        return Info(key, self._count(row.findtext("Size")), etag, modified, md5, row.findtext("Generation", ""))

    def copy(self, info: Info, key: str, replaces: Replaces) -> None:
        source = f"/{self.location.bucket}/{quote(info.key)}"
        headers = {"x-amz-copy-source": source, "x-amz-copy-source-if-match": f'"{info.etag}"'}
        if info.size <= COPY_BYTES_MAX:
            self._ask("PUT", key, headers=headers)  # many S3-compatible stores reject a condition here
            return
        label = hashlib.sha256(f"{source} {info.etag}".encode()).digest()[:LABEL_BYTES]
        upload = self.find_upload(key, label) or self.begin_upload(key, label, info.metadata)
        parts, firsts = self.parts(key, upload), dict(enumerate(range(0, info.size, COPY_BYTES_MAX), 1))
        for number, first in firsts.items():
            if number not in parts:
                end = min(info.size, first + COPY_BYTES_MAX)
                asked = headers | {"x-amz-copy-source-range": f"bytes={first}-{end - 1}"}
                answer = self._ask("PUT", key, {"partNumber": str(number), "uploadId": upload}, asked)
                parts[number] = Part(end - first, self._document(answer, "Copy").findtext("ETag", "").strip('"'))
        self.complete(key, upload, [parts[number] for number in firsts], replaces, info.metadata)

    def find_upload(self, key: str, label: bytes) -> str | None:
        wanted = _label_parts(label)
        for upload, found in self._labelled(key):
            sizes = [found[number].size if number in found else 0 for number in LABEL_PARTS]
            if _is_md5_of(found[LABEL_PARTS[0]], wanted[0]) or sizes == [len(content) for content in wanted]:
                return upload
        return None

    def begin_upload(self, key: str, label: bytes, metadata: Mapping[str, str]) -> str:
        answer = self._ask("POST", key, {"uploads": ""}, self._writing() | self._metadata(metadata))
        if not (upload := self._document(answer, "Initiate").findtext("UploadId")):
            raise self._malformed()
        for number, content in zip(LABEL_PARTS, _label_parts(label), strict=True):
            part = self.put_part(key, upload, number, Body(InMemory(content), 0, len(content), paced=False))
            if _is_md5_of(part, content):
                break
        return upload

    def parts(self, key: str, upload: str) -> dict[int, Part]:
        found, after = {}, 0
        while True:
            query = {"uploadId": upload} | ({"part-number-marker": str(after)} if after else {})
            page = self._document(self._ask("GET", key, query), "ListParts")
            for row in page.iterfind("Part"):
                part = Part(self._count(row.findtext("Size")), row.findtext("ETag", "").strip('"'))
                found[self._count(row.findtext("PartNumber"))] = part
            if not _is_truncated(page):
                return found
            if (following := self._count(page.findtext("NextPartNumberMarker"))) <= after:
                raise self._malformed()
            after = following

    def put_part(self, key: str, upload: str, number: int, body: Body) -> Part:
        answer = self._ask("PUT", key, {"partNumber": str(number), "uploadId": upload}, md5_header(body.md5()), body)
        return Part(body.size, answer.headers.get("etag", "").strip('"'))

    def complete(
        self, key: str, upload: str, parts: list[Part], replaces: Replaces, metadata: Mapping[str, str]
    ) -> None:
        rows = "".join(
            f'<Part><PartNumber>{number}</PartNumber><ETag>"{escape(part.tag)}"</ETag></Part>'
            for number, part in enumerate(parts, 1)
        )
        body = document_of(f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>")
        headers = {"content-type": "application/xml", **self._condition(replaces)}
        try:
            self._document(self._ask("POST", key, {"uploadId": upload}, headers, body), "Complete")
        except BucketUnavailableError as error:
            if error.store_code == "ConditionalRequestConflict":  # the upload must be restarted
                self._ask("DELETE", key, {"uploadId": upload})
            raise

    def drop_uploads(self, key: str) -> None:
        for upload, _ in self._labelled(key):
            with suppress(ObjectMissingError, BucketDeniedError):
                self._ask("DELETE", key, {"uploadId": upload})

    def _labelled(self, key: str) -> Iterator[tuple[str, dict[int, Part]]]:
        """Yield spore's unfinished uploads to a key and their parts, oldest first. Needs the list permission."""
        with suppress(BucketDeniedError):
            # The key sorts before all longer keys with that prefix, so its uploads are on the first page.
            page = self._document(self._ask("GET", "", {"uploads": "", "prefix": key, **self.ENCODING}), "List")
            decoded = unquote_plus if page.findtext("EncodingType") == "url" else str
            rows = [row for row in page.iterfind("Upload") if key in (raw := row.findtext("Key", ""), decoded(raw))]
            for _, upload in sorted((row.findtext("Initiated", ""), row.findtext("UploadId", "")) for row in rows):
                with suppress(ObjectMissingError):
                    found = self.parts(key, upload)
                    if LABEL_PARTS[0] in found and found[LABEL_PARTS[0]].size <= PADDING_BYTES_MAX + LABEL_BYTES:
                        yield upload, found


def _is_truncated(page: Element) -> bool:
    return page.findtext("IsTruncated", "").lower() == "true"


def _label_parts(label: bytes) -> list[bytes]:
    sizes = [int.from_bytes(label[2 * at : 2 * at + 2]) % PADDING_BYTES_MAX for at in range(len(LABEL_PARTS))]
    return [label + bytes(size) for size in sizes]


def _is_md5_of(part: Part, content: bytes) -> bool:
    return part.tag == hashlib.md5(content, usedforsecurity=False).hexdigest()
