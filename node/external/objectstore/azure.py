"""Azure Blob Storage, using block blobs.

Uploaded blocks stay uncommitted until a block list commits some and discards the rest. All block IDs of a blob must
have the same length (https://learn.microsoft.com/rest/api/storageservices/put-block and …/put-block-list). There is no
call to begin an upload, so a block ID consists of a hash that identifies the upload, the part number and the MD5.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from email.utils import formatdate
from urllib.parse import quote, unquote
from xml.etree.ElementTree import Element

from node.external.objectstore.bucket import LABEL_BYTES, MD5, Bucket, Part, Plan, document_of, hex_of, md5_header
from node.external.objectstore.comparison import summed
from node.external.objectstore.session import Body, Request, seconds_of
from node.external.objectstore.signatures import sign_shared_key
from node.external.objectstore.values import BucketDeniedError, BucketError, Info, ObjectMissingError, Replaces

VERSION = "2021-08-06"  # early versions cannot list names with control characters
NUMBER_BYTES = 2
COPY_POLL_SECONDS = 1.0


class Azure(Bucket):
    META = "x-ms-meta-"

    def create(self) -> None:
        self._ask("PUT", "", {"restype": "container"})

    def _sign(self, request: Request, path: str, headers: dict[str, str], now: float) -> str:
        credential = self._credentials.current()
        headers["x-ms-version"], headers["x-ms-date"] = VERSION, formatdate(now, usegmt=True)
        if credential.key:
            sign_shared_key(request.method, path, request.query, headers, credential)
        elif credential.token:
            headers["authorization"] = f"Bearer {credential.token}"
        return "&".join(filter(None, (request.query_text, credential.query)))

    def _md5(self, headers: Mapping[str, str]) -> str:
        return hex_of(headers.get("content-md5"))

    def _writing(self) -> dict[str, str]:
        return super()._writing() | {"x-ms-blob-type": "BlockBlob"}

    def _storing(self) -> dict[str, str]:
        return {"x-ms-access-tier": self.location.storage_class.capitalize()} if self.location.storage_class else {}

    def _page(self, prefix: str, marker: str) -> tuple[list[Info], str]:
        query = {"restype": "container", "comp": "list", "prefix": prefix, "marker": marker}
        answer = self._ask("GET", "", {name: value for name, value in query.items() if value})
        page = self._document(answer, "EnumerationResults")
        return [self._listed(row) for row in page.iterfind("Blobs/Blob")], page.findtext("NextMarker", "")

    def _listed(self, row: Element) -> Info:
        name, values = row.find("Name"), row.find("Properties")
        if name is None or values is None:
            raise self._malformed()
        key = unquote(name.text or "") if name.get("Encoded") == "true" else name.text or ""
        return Info(
            key + "/" * (values.findtext("ResourceType") == "directory"),  # in a hierarchical namespace
            self._count(values.findtext("Content-Length")),
            values.findtext("Etag", "").strip('"'),
            seconds_of(values.findtext("Last-Modified", "")),
            hex_of(values.findtext("Content-MD5")),
        )

    def copy(self, info: Info, key: str, replaces: Replaces) -> None:
        """Copy an object, polling until the asynchronous copy has finished."""
        signature = self._credentials.current().query
        source = f"{self._base.geturl()}/{quote(info.key)}{'?' if signature else ''}{signature}"
        headers = {"x-ms-copy-source": source, "x-ms-source-if-match": f'"{info.etag}"'}
        answer = self._ask("PUT", key, headers=headers | self._storing() | self._condition(replaces))
        while (status := answer.headers.get("x-ms-copy-status")) == "pending":
            self.control.stopped.wait(COPY_POLL_SECONDS)
            answer = self._ask("HEAD", key)
        if status != "success":
            raise BucketError(f"{self.named(info.key)} was not copied: the store aborted the copy")

    def find_upload(self, key: str, plans: Sequence[Plan]) -> tuple[str, Plan] | None:
        return plans[0].label.hex(), plans[0]

    def begin_upload(self, key: str, plan: Plan, metadata: Mapping[str, str]) -> str:
        return plan.label.hex()

    def parts(self, key: str, upload: str) -> dict[int, Part]:
        try:
            answer = self._ask("GET", key, {"comp": "blocklist", "blocklisttype": "uncommitted"})
        except (ObjectMissingError, BucketDeniedError):
            return {}
        found = {}
        for row in self._document(answer, "BlockList").iterfind("UncommittedBlocks/Block"):
            tag = row.findtext("Name", "")
            if (block := _decoded(tag)).startswith(bytes.fromhex(upload)):
                number = int.from_bytes(block[LABEL_BYTES : LABEL_BYTES + NUMBER_BYTES])
                found[number] = Part(self._count(row.findtext("Size")), tag)
        return found

    def put_part(self, key: str, upload: str, number: int, body: Body) -> Part:
        md5 = body.md5()
        tag = base64.b64encode(bytes.fromhex(upload) + number.to_bytes(NUMBER_BYTES) + md5).decode()
        self._ask("PUT", key, {"comp": "block", "blockid": tag}, md5_header(md5), body)
        return Part(body.size, tag)

    def complete(
        self, key: str, upload: str, parts: list[Part], replaces: Replaces, metadata: Mapping[str, str]
    ) -> str:
        md5 = summed([_decoded(part.tag)[LABEL_BYTES + NUMBER_BYTES :] for part in parts])
        rows = "".join(f"<Latest>{part.tag}</Latest>" for part in parts)
        body = document_of(f'<?xml version="1.0" encoding="utf-8"?><BlockList>{rows}</BlockList>')
        headers = self._metadata({**metadata, MD5: md5}) | self._storing() | self._condition(replaces)
        answer = self._ask("PUT", key, {"comp": "blocklist"}, headers | {"content-type": "application/xml"}, body)
        return answer.headers.get("etag", "").strip('"')

    def drop_uploads(self, key: str) -> None:
        """Do nothing: the commit has discarded all other blocks."""


def _decoded(tag: str) -> bytes:
    try:
        return base64.b64decode(tag, validate=True)
    except ValueError:
        return b""
