"""Amazon S3 and compatible stores (MinIO, Ceph, R2, SeaweedFS).

The operations follow the API reference in botocore's `data/s3/2006-03-01/service-2.json`.

A listing of unfinished uploads shows neither their metadata nor their content. To find one again, spore uploads a label
(a hash that identifies the object) under the number of the last part, and recognizes it by its ETag. The real last part
replaces the label when all others are uploaded. From then on, the MD5s of all parts identify the upload.

If encryption makes ETags opaque, the sizes of four extra parts, which are never committed, encode the label. Release
0.2 labels every upload that way. A store that rejects such parts (Ceph) gets none after its first rejection.
"""

from __future__ import annotations

import hashlib
import re
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from html import escape
from typing import Any, ClassVar
from urllib.parse import quote, unquote_plus, urlsplit
from xml.etree.ElementTree import Element

from node.external.objectstore.bucket import (
    LABEL_BYTES,
    MD5,
    Bucket,
    Part,
    Plan,
    TooManyPartsError,
    Unfinished,
    document_of,
    md5_header,
)
from node.external.objectstore.session import Body, Reply, Request
from node.external.objectstore.signatures import sign_v4
from node.external.objectstore.values import (
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    Info,
    InMemory,
    ObjectMissingError,
    Replaces,
    UnsupportedRequestError,
    UploadDiscardedError,
)

LABEL_SIZES = (77, 78)  # of the part with the label: the second if the real last part has the first size
EXTRA_PARTS = (10_000, 9_999, 9_998, 9_997)
PADDING_BYTES_MAX = 4096  # per extra part, whose size encodes 12 bits
COMMON_PARTS_MAX = 1_000  # every store allows as many: https://www.scaleway.com/en/docs/s3-multipart-upload
COPY_BYTES_MAX = 1 << 30  # per request: the permitted 5 GB would exceed the timeout; 5 TiB needs 5,120 parts
UPLOAD_PAGES_MAX = 10  # of 1,000 unfinished uploads each; a later one is not resumed
_MD5 = re.compile(r"[0-9a-f]{32}(-[0-9]+)?")
_REGION = re.compile(r"[A-Za-z0-9-]{1,64}")
_NAMED_REGION = re.compile(rb"(?:<Region>|is wrong; expecting (?:'|&#39;|&apos;))([A-Za-z0-9-]+)")


def url_at_aws(bucket: str, region: str) -> str:
    """Return a bucket's URL. A name with dots needs path style, as `*.s3.REGION.amazonaws.com` does not cover it."""
    host = f"s3.{region}.amazonaws.com{'.cn' if region.startswith('cn-') else ''}"
    return f"https://{bucket}.{host}" if re.fullmatch(r"[a-z0-9-]+", bucket) else f"https://{host}/{bucket}"


class S3(Bucket):
    META = "x-amz-meta-"
    # for keys in listings, since XML cannot hold every key
    ENCODING: ClassVar[dict[str, str]] = {"encoding-type": "url"}
    region = "us-east-1"
    takes_extra_parts = True

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._signed = threading.local()  # `region`: the one in this thread's last signature
        self._discovery, self._discovered = threading.RLock(), False

    def _sign(self, request: Request, path: str, headers: dict[str, str], now: float) -> str:
        query, self._signed.region = request.query_text, self.region
        if self.location.requester_pays:
            headers["x-amz-request-payer"] = "requester"
        if (credential := self._credentials.current()).key:
            sign_v4(request.method, path, query, headers, credential, (self._signed.region, "s3"), now)
        return query

    def create(self) -> None:
        """Send CreateBucket, for which us-east-1 is the default and no valid constraint (botocore's model of S3)."""
        where = f"<LocationConstraint>{self.region}</LocationConstraint>"
        body = document_of(f"<CreateBucketConfiguration>{where}</CreateBucketConfiguration>")
        self._ask("PUT", "", body=None if self.region == S3.region else body)

    def recover(self, answer: Reply) -> bool:
        """Follow a redirect to the bucket's region, like `S3RegionRedirectorv2` in `botocore/utils.py`."""
        used, named = self._signed.region, _NAMED_REGION.search(answer.content)
        region = answer.headers.get("x-amz-bucket-region") or (named[1].decode() if named else "")
        if answer.status in (301, 307, 400) and _REGION.fullmatch(region):
            if self._base.geturl() == url_at_aws(self.location.bucket, self.region):
                self._base = urlsplit(url_at_aws(self.location.bucket, region))
            self.region = region
        elif answer.status in (301, 400) and not answer.content:
            self._discover_region()
        return super().recover(answer) or self.region != used or answer.status == 307

    def _discover_region(self) -> None:
        """Send one request whose rejection has a body. That names the region, which a rejected HEAD may not."""
        with self._discovery:
            if not self._discovered:
                self._discovered = True
                with suppress(BucketError):
                    self._ask("GET", "", {"list-type": "2", "max-keys": "1", "prefix": self.location.prefix})

    def _md5(self, headers: Mapping[str, str]) -> str:
        """Return the ETag if it is an MD5. With KMS, and with any encryption on some stores, it only looks like one."""
        etag, encryption = headers.get("etag", "").strip('"'), headers.get("x-amz-server-side-encryption", "")
        opaque = "kms" in encryption or (encryption and self.META + MD5 in headers)
        return etag if _MD5.fullmatch(etag) and not opaque else ""

    def _storing(self) -> dict[str, str]:
        location = self.location
        asked = {
            "x-amz-storage-class": location.storage_class.upper(),
            "x-amz-server-side-encryption": location.encryption.replace("aes", "AES")
            or "aws:kms" * bool(location.kms_key),
            "x-amz-server-side-encryption-aws-kms-key-id": location.kms_key,
        }
        return {name: value for name, value in asked.items() if value}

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
            self._ask("PUT", key, headers=headers | self._storing())  # many stores reject a condition here
            return
        label = hashlib.sha256(f"{source} {info.etag}".encode()).digest()[:LABEL_BYTES]
        plan = Plan(label, [(at, min(COPY_BYTES_MAX, info.size - at)) for at in range(0, info.size, COPY_BYTES_MAX)])
        found = self.find_upload(key, [plan])
        upload = found[0] if found else self.begin_upload(key, plan, info.metadata)
        parts = self.parts(key, upload) if found else {}
        for number, (first, size) in enumerate(plan.ranges, 1):
            if number not in parts or parts[number].size != size:
                asked = headers | {"x-amz-copy-source-range": f"bytes={first}-{first + size - 1}"}
                answer = self._ask("PUT", key, {"partNumber": str(number), "uploadId": upload}, asked)
                parts[number] = Part(size, self._document(answer, "Copy").findtext("ETag", "").strip('"'))
        self.complete(key, upload, [parts[at + 1] for at in range(len(plan.ranges))], replaces, info.metadata)

    def find_upload(self, key: str, plans: Sequence[Plan]) -> tuple[str, Plan] | None:
        for upload, parts in self._uploads_to(key):
            if EXTRA_PARTS[0] in parts and not self.takes_extra_parts:
                continue
            for plan in plans:
                if _has_label(parts, plan) or _has_all_content(parts, plan):
                    return upload, plan
        return None

    def begin_upload(self, key: str, plan: Plan, metadata: Mapping[str, str]) -> str:
        answer = self._ask("POST", key, {"uploads": ""}, self._writing() | self._metadata(metadata))
        if not (upload := self._document(answer, "Initiate").findtext("UploadId")):
            raise self._malformed()
        try:
            is_opaque = not self._put_label(key, upload, len(plan.ranges), _label_part(plan))
        except BucketError as error:
            if error.status:  # rejected: no later attempt would find this upload
                self._abort(key, upload)
            if error.status in (400, 416) and len(plan.ranges) > COMMON_PARTS_MAX:
                raise TooManyPartsError(str(error)) from None
            raise
        if is_opaque and self.takes_extra_parts:
            try:
                for number, content in zip(EXTRA_PARTS, _extra_parts(plan.label), strict=True):
                    self._put_label(key, upload, number, content)
            except BucketError as error:
                if error.status not in (400, 416):
                    raise
                self.takes_extra_parts = False
        return upload

    def _put_label(self, key: str, upload: str, number: int, content: bytes) -> bool:
        """Upload a part that is not content. Return whether its ETag is its MD5."""
        body = Body(InMemory(content), 0, len(content), paced=False)
        return _is_md5_of(self.put_part(key, upload, number, body), content)

    def parts(self, key: str, upload: str) -> dict[int, Part]:
        found, after = dict[int, Part](), 0
        while True:
            query = {"uploadId": upload} | ({"part-number-marker": str(after)} if after else {})
            page = self._document(self._ask("GET", key, query), "ListParts")
            for row in page.iterfind("Part"):
                part = Part(self._count(row.findtext("Size")), row.findtext("ETag", "").strip('"'))
                number = self._count(row.findtext("PartNumber"))
                if number not in found or part.size not in LABEL_SIZES:  # SeaweedFS also lists a replaced label
                    found[number] = part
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
    ) -> str:
        rows = "".join(
            f'<Part><PartNumber>{number}</PartNumber><ETag>"{escape(part.tag)}"</ETag></Part>'
            for number, part in enumerate(parts, 1)
        )
        body = document_of(f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>")
        request = Request("POST", key, {"uploadId": upload}, {"content-type": "application/xml"}, body)
        try:
            return self._document(self._write(request, replaces), "Complete").findtext("ETag", "").strip('"')
        except BucketUnavailableError as error:
            if error.store_code == "ConditionalRequestConflict":  # the upload must be restarted
                self._abort(key, upload)
            raise
        except BucketError as error:
            if error.store_code not in ("InvalidPart", "InvalidPartOrder"):
                raise
            with suppress(UnsupportedRequestError, BucketDeniedError):
                if EXTRA_PARTS[0] in self.parts(key, upload):
                    self.takes_extra_parts = False
            self._abort(key, upload)
            raise UploadDiscardedError(str(error)) from None

    def drop_uploads(self, key: str) -> None:
        for upload, parts in self._uploads_to(key):
            number, last = max(parts.items(), key=lambda pair: pair[0], default=(0, Part(0, "")))
            if last.size in LABEL_SIZES or (number == EXTRA_PARTS[0] and last.size <= PADDING_BYTES_MAX + LABEL_BYTES):
                self._abort(key, upload)

    def unfinished(self, prefix: str) -> list[Unfinished] | None:
        found: list[Unfinished] = []
        query = {"uploads": "", "prefix": prefix, **self.ENCODING}
        for _ in range(UPLOAD_PAGES_MAX):
            try:
                page = self._document(self._ask("GET", "", query), "List")
            except ObjectMissingError:  # rclone's answer if there are none
                break
            except (BucketDeniedError, UnsupportedRequestError):
                return None
            for row in page.iterfind("Upload"):
                key = _key_in(page, row.findtext("Key", ""), prefix)
                found.append(Unfinished(row.findtext("Initiated", ""), row.findtext("UploadId", ""), key))
            if not _is_truncated(page):
                break
            query["key-marker"] = _key_in(page, page.findtext("NextKeyMarker", ""), prefix)
            query["upload-id-marker"] = page.findtext("NextUploadIdMarker", "")
        return sorted(set(found))

    def _uploads_to(self, key: str) -> Iterator[tuple[str, dict[int, Part]]]:
        """Yield the unfinished uploads to a key and their parts, oldest first. Yields none if listing is impossible."""
        for each in self.unfinished(key) or ():
            if each.key == key:
                with suppress(ObjectMissingError, BucketDeniedError, UnsupportedRequestError):
                    yield each.upload, self.parts(key, each.upload)

    def _abort(self, key: str, upload: str) -> None:
        with suppress(ObjectMissingError, BucketDeniedError, UnsupportedRequestError):
            self._ask("DELETE", key, {"uploadId": upload})


def _key_in(page: Element, text: str, prefix: str) -> str:
    """Decode a key in a listing of uploads. Stores differ in whether they encode it, and in whether they say so."""
    is_encoded = page.findtext("EncodingType") == "url" and text != prefix
    return unquote_plus(text) if is_encoded or not text.startswith(prefix) else text


def _is_truncated(page: Element) -> bool:
    return page.findtext("IsTruncated", "").lower() == "true"


def _has_label(parts: Mapping[int, Part], plan: Plan) -> bool:
    absent, extras = Part(0, ""), _extra_parts(plan.label)
    return (
        _is_md5_of(parts.get(len(plan.ranges), absent), _label_part(plan))
        or _is_md5_of(parts.get(EXTRA_PARTS[0], absent), extras[0])
        or [parts.get(number, absent).size for number in EXTRA_PARTS] == [len(content) for content in extras]
    )


def _has_all_content(parts: Mapping[int, Part], plan: Plan) -> bool:
    """Whether an upload has exactly the plan's content. Matching only some parts could mix two versions."""
    ranges = dict(enumerate(plan.ranges, 1))
    if plan.source is None or {n: part.size for n, part in parts.items()} != {n: at[1] for n, at in ranges.items()}:
        return False
    return all(parts[number].tag == Body(plan.source, *at).md5().hex() for number, at in ranges.items())


def _label_part(plan: Plan) -> bytes:
    """Return the label as a part. Its size differs from the last part's, so that it never counts as content."""
    return plan.label.ljust(next(size for size in LABEL_SIZES if size != plan.ranges[-1][1]), b"\0")


def _extra_parts(label: bytes) -> list[bytes]:
    sizes = [int.from_bytes(label[2 * at : 2 * at + 2]) % PADDING_BYTES_MAX for at in range(len(EXTRA_PARTS))]
    return [label + bytes(size) for size in sizes]


def _is_md5_of(part: Part, content: bytes) -> bool:
    return part.tag == hashlib.md5(content, usedforsecurity=False).hexdigest()
