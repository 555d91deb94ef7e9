"""Amazon S3 and compatible stores (MinIO, Ceph, R2, SeaweedFS), through botocore.

A listing of unfinished uploads shows neither their metadata nor their content. To find one again, spore uploads a label
(a hash that identifies the object) under the number of the last part, and recognizes it by its ETag. The real last part
replaces the label when all others are uploaded. From then on, the MD5s of all parts identify the upload. A key that
is named by its content needs no such proof, so its last part goes with the others.

If encryption makes ETags opaque, the sizes of four extra parts, which are never committed, encode the label. Release
0.2 labels every upload that way. A store that rejects such parts (Ceph) gets none after its first rejection.
"""

import hashlib
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any
from urllib.parse import quote, unquote_plus

from node.objectstore import boto
from node.objectstore.bucket import (
    COMMON_PARTS_MAX,
    CONTENT_TYPE,
    LABEL_BYTES,
    MD5,
    Bucket,
    Part,
    Plan,
    TooManyPartsError,
    Unfinished,
    body_headers,
    etag_of,
    seconds_in,
)
from node.objectstore.checksums import trailer_headers
from node.objectstore.session import DAMAGE_CODES, Body, Checksum, Request, seconds_of
from node.objectstore.values import (
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    BucketUnusableError,
    Info,
    Noncurrent,
    ObjectConflictError,
    ObjectMissingError,
    Replaces,
    RequestAbortedError,
    UnsupportedRequestError,
    UploadDiscardedError,
)
from node.reader.backups.layout import PARTS, STREAMS
from protocol.retention.unfinished_uploads import UploadState

LABEL_SIZES = (77, 78)  # of the part with the label: the second if the real last part has the first size
EXTRA_PARTS = (10_000, 9_999, 9_998, 9_997)
PADDING_BYTES_MAX = 4096  # per extra part, whose size encodes 12 bits
COPY_BYTES_MAX = 1 << 30  # per request: the permitted 5 GB would exceed the timeout; 5 TiB needs 5,120 parts
PROBED_BYTES_MIN = 64 << 20  # the MD5 of a smaller upload takes less time than the test for CRCs
UPLOAD_PAGES_MAX = 10  # of 1,000 unfinished uploads each; a later one is not resumed
ARCHIVE_CLASSES = ("GLACIER", "DEEP_ARCHIVE")
TIERING_SECONDS = 90 * 86_400  # Intelligent-Tiering may archive an object of this age, and a listing does not show it
MARKERS = ("ContinuationToken", "KeyMarker", "UploadIdMarker", "VersionIdMarker", "PartNumberMarker")
# Only spore writes such a key, so an upload to it needs no label. A lost response may leave one without any part.
_STREAM_PART = re.compile(rf"(^|/){re.escape(STREAMS)}[^/]+/{PARTS}[0-9a-f]+$")
_ABOUT_CHECKSUMS = re.compile("(?i): 400 .*(checksum|crc32)")  # stores have no common code for that
_MD5 = re.compile(r"[0-9a-f]{32}(-[0-9]+)?")


class S3(Bucket):
    META = "x-amz-meta-"
    # These are learned from the store's responses.
    takes_conditions = True
    takes_extra_parts = True
    verifies_crc: bool | None = None  # whether it verifies a CRC after a part; None until that was tested
    quotes_etags = True  # Ceph 16 rejects every write whose If-Match has quotes

    def connect(self) -> Any:
        return boto.s3_client(self.location, self._transport, self._anonymous)

    def is_outage(self, error: BaseException) -> bool:
        return boto.is_outage(error)

    def _call(self, request: Request, operation: str, **parameters: object) -> Any:
        place = {"Bucket": self.location.bucket} | ({"Key": request.key} if request.key else {})
        return self._session.ask(request, lambda client: getattr(client, operation)(**place, **parameters))

    def _call_object(self, client: Any, request: Request, version: str) -> None:
        client.plain_requests.send(self.location.bucket, request, version)

    def _pages(self, key: str, operation: str, **parameters: object) -> Iterator[Any]:
        """Yield the pages of a listing. botocore's paginators cannot repeat a page, and accept a missing marker."""
        while True:
            page = self._call(Request("GET", key), operation, **parameters)
            yield page
            if not page.get("IsTruncated"):
                return
            following = {name: page[f"Next{name}"] for name in MARKERS if page.get(f"Next{name}")}
            if "EncodingType" in parameters and "KeyMarker" in following:
                following["KeyMarker"] = _key_in(page, following["KeyMarker"], str(parameters["Prefix"]))
            if following.items() <= parameters.items():
                raise BucketError(f"{self.named(key)} cannot be listed: the store does not name the next page")
            parameters |= following

    def create(self) -> None:
        def create_in_region(client: Any) -> None:
            region = client.meta.region_name
            where = {} if region == boto.REGION else {"CreateBucketConfiguration": {"LocationConstraint": region}}
            client.create_bucket(Bucket=self.location.bucket, **where)

        self._session.ask(Request("PUT"), create_in_region)

    def _md5(self, headers: Mapping[str, str]) -> str:
        """Return the ETag if it is an MD5. With KMS, and with any encryption on some stores, it only looks like one."""
        etag, encryption = etag_of(headers), headers.get("x-amz-server-side-encryption", "")
        opaque = "kms" in encryption or (encryption and self.META + MD5 in headers)
        return etag if _MD5.fullmatch(etag) and not opaque else ""

    def _storage_options(self) -> dict[str, str]:
        location = self.location
        return {
            "x-amz-storage-class": location.storage_class.upper(),
            "x-amz-server-side-encryption": location.encryption.replace("aes", "AES")
            or "aws:kms" * bool(location.kms_key),
            "x-amz-server-side-encryption-aws-kms-key-id": location.kms_key,
        }

    def _is_archived(self, headers: Mapping[str, str]) -> bool:
        is_cold = headers.get("x-amz-storage-class") in ARCHIVE_CLASSES or "x-amz-archive-status" in headers
        return is_cold and 'ongoing-request="false"' not in headers.get("x-amz-restore", "")

    def objects(self, prefix: str) -> Iterator[Info]:
        for page in self._pages("", "list_objects_v2", Prefix=prefix):
            for row in page.get("Contents", ()):
                etag = _etag_in(row)
                md5 = etag if _MD5.fullmatch(etag) else ""
                is_restored = "RestoreExpiryDate" in row.get("RestoreStatus", ())
                tier = row.get("StorageClass")
                may_be_tiered = tier == "INTELLIGENT_TIERING" and time.time() - row["LastModified"] > TIERING_SECONDS
                archived = may_be_tiered or (tier in ARCHIVE_CLASSES and not is_restored)
                yield Info(row["Key"], row["Size"], etag, row["LastModified"], md5, archived=archived)

    def noncurrent(self, prefix: str) -> list[Noncurrent]:
        versions, markers = [], []
        without_versions = () if self.has_versions else (BucketDeniedError,)  # such a bucket needs no further right
        with suppress(UnsupportedRequestError, *without_versions):
            for page in self._pages("", "list_object_versions", Prefix=prefix):
                versions += [row for row in page.get("Versions", ()) if row.get("IsLatest") is False]
                markers += page.get("DeleteMarkers", ())
        return [
            Noncurrent(row["Key"], row["VersionId"], row.get("Size", 0), "Size" not in row)
            for row in versions + markers
        ]

    def _condition(self, replaces: Replaces) -> dict[str, str]:
        if isinstance(replaces, Info) and self.takes_conditions and not self.quotes_etags:
            return {"if-match": replaces.etag}
        return super()._condition(replaces) if self.takes_conditions else {}

    def _write(self, request: Request, replaces: Replaces, send: Callable[[Request], Any]) -> Any:
        """Send a write with its condition in a form that the store accepts, or else check the condition first."""
        condition = self._condition(replaces)
        try:
            return super()._write(request, replaces, send)
        except UnsupportedRequestError as error:
            if not condition or error.status == 405:
                raise
            if request.method == "PUT":  # some stores lack conditions only for completing a multipart upload
                self.takes_conditions = self.enforces_conditions = False
            self.require(request.key, replaces)
            return send(request)
        except ObjectConflictError:
            if not condition.get("if-match", "").startswith('"'):
                raise
        self.require(request.key, replaces)
        try:
            answer = send(replace(request, headers={**request.headers, "if-match": condition["if-match"].strip('"')}))
        except ObjectConflictError:
            self.require(request.key, replaces)
            why = "the store rejects the write's condition although the object is unchanged"
            raise BucketError(f"{self.named(request.key)} cannot be replaced: {why}") from None
        self.quotes_etags = False
        return answer

    def _source(self, info: Info) -> dict[str, object]:
        source = {"Bucket": f"/{self.location.bucket}", "Key": info.key}
        return {"CopySource": source, "CopySourceIfMatch": f'"{info.etag}"'}

    def copy(self, info: Info, key: str, replaces: Replaces) -> None:
        if info.size <= COPY_BYTES_MAX:  # without the condition, which many stores reject here
            request = Request("PUT", key, self._storing(), work_bytes=info.size, is_unguarded=True)
            self._call(request, "copy_object", **self._source(info))
            return
        label = hashlib.sha256(f"/{self.location.bucket}/{quote(info.key)} {info.etag}".encode()).digest()[:LABEL_BYTES]
        plan = Plan(label, [(at, min(COPY_BYTES_MAX, info.size - at)) for at in range(0, info.size, COPY_BYTES_MAX)])
        found = self.find_upload(key, [plan])
        upload = found[0] if found else self.begin_upload(key, plan, info.metadata)
        parts = self.parts(key, upload) if found else {}
        for number, (first, size) in enumerate(plan.ranges, 1):
            if number not in parts or parts[number].size != size:
                source = self._source(info) | {"CopySourceRange": f"bytes={first}-{first + size - 1}"}
                request = Request("PUT", key, work_bytes=size)
                answer = self._call(request, "upload_part_copy", UploadId=upload, PartNumber=number, **source)
                parts[number] = Part(size, _etag_in(answer.get("CopyPartResult", {})))
        self.complete(key, upload, [parts[at + 1] for at in range(len(plan.ranges))], replaces, info.metadata)

    def find_upload(self, key: str, plans: Sequence[Plan]) -> tuple[str, Plan] | None:
        for upload, parts in self._uploads_to(key):
            if EXTRA_PARTS[0] in parts and not self.takes_extra_parts:
                continue
            for plan in plans:
                if _has_label(parts, plan) or _has_sizes_of(parts, plan) or _has_all_content(parts, plan):
                    return upload, plan
        return None

    def begin_upload(self, key: str, plan: Plan, metadata: Mapping[str, str]) -> str:
        request = Request("POST", key, self._new_object(metadata) | CONTENT_TYPE)
        upload: str = self._call(request, "create_multipart_upload")["UploadId"]
        try:
            if self.verifies_crc is None and sum(size for _, size in plan.ranges) >= PROBED_BYTES_MIN:
                self.verifies_crc = self._probe_crc(key, upload, plan)
            is_opaque = not self._put_label(key, upload, len(plan.ranges), _label_part(plan))
        except BucketError as error:
            if error.status:  # rejected: no later attempt would find this upload
                self.abort_upload(key, upload)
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

    def _probe_crc(self, key: str, upload: str, plan: Plan) -> bool | None:
        """Return whether the store accepts the label with a right CRC, and rejects it with a wrong one.

        Some stores ignore the CRC, or store the framing as content. The real label then replaces that part.
        Returns None if a passing failure leaves that open.
        """
        label = Body.of(_label_part(plan), paced=False)
        for checksum in (Checksum.CRC, Checksum.WRONG_CRC):
            body = replace(label, checksum=checksum)
            request = Request("PUT", key, trailer_headers(body), body, is_probe=True)
            try:
                self._send_part(request, upload, len(plan.ranges))
            except RequestAbortedError, BucketUnusableError:
                raise
            except BucketUnavailableError:
                return None
            except BucketError as error:
                names_damage = error.store_code in DAMAGE_CODES or bool(_ABOUT_CHECKSUMS.search(str(error)))
                return checksum is Checksum.WRONG_CRC and names_damage
        return False

    def _put_label(self, key: str, upload: str, number: int, content: bytes) -> bool:
        """Upload a part that is not content. Return whether its ETag is its MD5."""
        body = Body.of(content, paced=False)
        return _is_md5_of(self.put_part(key, upload, number, body), content)

    def parts(self, key: str, upload: str) -> dict[int, Part]:
        found: dict[int, Part] = {}
        for page in self._pages(key, "list_parts", UploadId=upload):
            for row in page.get("Parts", ()):
                if row["PartNumber"] not in found or row["Size"] not in LABEL_SIZES:  # SeaweedFS lists a replaced label
                    found[row["PartNumber"]] = Part(row["Size"], _etag_in(row))
        return found

    def put_part(self, key: str, upload: str, number: int, body: Body) -> Part:
        if self.verifies_crc and body.paced:
            framed = replace(body, checksum=Checksum.CRC)
            try:
                return self._send_part(Request("PUT", key, trailer_headers(framed), framed), upload, number)
            except BucketError as error:
                if isinstance(error, BucketUnusableError) or error.status not in (400, 411, 501):
                    raise
                self.verifies_crc = False  # a gateway may accept the framing only for a part as small as the label
        return self._send_part(Request("PUT", key, body_headers(body, body.md5()), body), upload, number)

    def _send_part(self, request: Request, upload: str, number: int) -> Part:
        assert request.body is not None
        answer = self._call(request, "upload_part", UploadId=upload, PartNumber=number)
        return Part(request.body.size, _etag_in(answer))

    def complete(
        self, key: str, upload: str, parts: list[Part], replaces: Replaces, metadata: Mapping[str, str]
    ) -> str:
        rows = [{"PartNumber": number, "ETag": f'"{part.tag}"'} for number, part in enumerate(parts, 1)]
        send = partial(
            self._call, operation="complete_multipart_upload", UploadId=upload, MultipartUpload={"Parts": rows}
        )
        request = Request("POST", key, {"content-type": "application/xml"}, work_bytes=sum(part.size for part in parts))
        try:
            return _etag_in(self._write(request, replaces, send))
        except BucketError as error:
            if error.store_code == "ConditionalRequestConflict":  # the upload must be restarted
                self.abort_upload(key, upload)
            needs_crcs = _ABOUT_CHECKSUMS.search(str(error))
            if error.store_code not in ("InvalidPart", "InvalidPartOrder") and not needs_crcs:
                raise
            self.verifies_crc = False  # the store may demand that a completion repeats them, which AWS does not
            with suppress(UnsupportedRequestError, BucketDeniedError):
                if EXTRA_PARTS[0] in self.parts(key, upload):
                    self.takes_extra_parts = False
            self.abort_upload(key, upload)
            raise UploadDiscardedError(str(error)) from None

    def drop_uploads(self, key: str) -> None:
        for each in self.unfinished(key) or ():
            if each.key == key and (state := self.upload_state(each)) and state.is_ours:
                self.abort_upload(key, each.upload)

    def upload_state(self, upload: Unfinished) -> UploadState | None:
        try:
            pages = list(self._pages(upload.key, "list_parts", UploadId=upload.upload))
        except ObjectMissingError, BucketDeniedError, UnsupportedRequestError:
            return None
        rows = [row for page in pages for row in page.get("Parts", ())]
        number, size = max(((row["PartNumber"], row["Size"]) for row in rows), default=(0, 0))
        has_label = size in LABEL_SIZES or (number == EXTRA_PARTS[0] and size <= PADDING_BYTES_MAX + LABEL_BYTES)
        active_at = max((seconds_in(row.get("LastModified", "")) for row in rows), default=upload.begun_seconds)
        now = seconds_of(pages[0]["ResponseMetadata"]["HTTPHeaders"].get("date", ""))
        return UploadState(has_label or bool(_STREAM_PART.search(upload.key)), now - active_at)

    def unfinished(self, prefix: str) -> list[Unfinished] | None:
        found: list[Unfinished] = []
        pages = self._pages("", "list_multipart_uploads", Prefix=prefix, EncodingType="url")
        try:
            for page in islice(pages, UPLOAD_PAGES_MAX):
                for row in page.get("Uploads", ()):
                    found.append(
                        Unfinished(row.get("Initiated", ""), row["UploadId"], _key_in(page, row["Key"], prefix))
                    )
        except ObjectMissingError:  # rclone's answer if there are none
            pass
        except BucketDeniedError, UnsupportedRequestError:
            return None
        return sorted(set(found))

    def _uploads_to(self, key: str) -> Iterator[tuple[str, dict[int, Part]]]:
        """Yield the unfinished uploads to a key and their parts, oldest first. Yields none if listing is impossible."""
        for each in self.unfinished(key) or ():
            if each.key == key:
                with suppress(ObjectMissingError, BucketDeniedError, UnsupportedRequestError):
                    yield each.upload, self.parts(key, each.upload)

    def abort_upload(self, key: str, upload: str) -> None:
        with suppress(ObjectMissingError, BucketDeniedError, UnsupportedRequestError):
            self._call(Request("DELETE", key), "abort_multipart_upload", UploadId=upload)


def _key_in(page: Mapping[str, object], text: str, prefix: str) -> str:
    """Decode a key in a listing of uploads. Stores differ in whether they encode it, and in whether they say so."""
    is_encoded = page.get("EncodingType") == "url" and text != prefix
    return unquote_plus(text) if is_encoded or not text.startswith(prefix) else text


def _etag_in(fields: Mapping[str, str]) -> str:
    return fields.get("ETag", "").strip('"')


def _has_label(parts: Mapping[int, Part], plan: Plan) -> bool:
    absent, extras = Part(0, ""), _extra_parts(plan.label)
    return (
        _is_md5_of(parts.get(len(plan.ranges), absent), _label_part(plan))
        or _is_md5_of(parts.get(EXTRA_PARTS[0], absent), extras[0])
        or [parts.get(number, absent).size for number in EXTRA_PARTS] == [len(content) for content in extras]
    )


def _has_sizes_of(parts: Mapping[int, Part], plan: Plan) -> bool:
    """Whether an upload whose content follows from its key ends with the plan's last part.

    The number and the size of that part fix all boundaries. Every upload has this number from the start, for its label.
    """
    last = max(parts.keys() - set(EXTRA_PARTS), default=0)
    return plan.is_named_by_content and last == len(plan.ranges) and parts[last].size == plan.ranges[-1][1]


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
