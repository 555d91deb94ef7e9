"""Google Cloud Storage through its XML API, which equals S3's except for credentials, conditions and header names.

Multipart uploads support no preconditions and produce objects without an MD5
(https://cloud.google.com/storage/docs/multipart-uploads). Listings: …/docs/xml-api/get-bucket-list and
…/get-bucket-uploads. HMAC signatures: …/docs/authentication/canonical-requests.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import ClassVar
from urllib.parse import quote

from node.external.objectstore.bucket import Bucket, Part, hex_of
from node.external.objectstore.s3 import S3
from node.external.objectstore.session import Reply, Request
from node.external.objectstore.signatures import sign_v4
from node.external.objectstore.values import ANYTHING, Info, ObjectConflictError, Replaces

ENDPOINT = "https://storage.googleapis.com"


class Gcs(S3):
    META = "x-goog-meta-"
    ENCODING: ClassVar[dict[str, str]] = {}  # list keys unencoded, which avoids ambiguity about the encoding
    ACCEPTS_GZIP = True
    payer = ""  # the project that pays for requests

    def create(self) -> None:
        """See https://cloud.google.com/storage/docs/xml-api/put-bucket-create."""
        project = os.environ.get("GOOGLE_CLOUD_PROJECT")
        self._ask("PUT", "", headers={"x-goog-project-id": project} if project else {})

    def _sign(self, request: Request, path: str, headers: dict[str, str], now: float) -> str:
        identity = self._credentials.current()
        if self.payer:
            headers["x-goog-user-project"] = self.payer
        if identity.key:
            sign_v4(
                request.method, path, request.query_text, headers, identity, ("auto", "storage"), now, dialect="goog"
            )
        elif identity.token:
            headers["authorization"] = f"Bearer {identity.token}"
        return request.query_text

    def recover(self, answer: Reply) -> bool:
        return Bucket.recover(self, answer)

    def _md5(self, headers: Mapping[str, str]) -> str:
        found = re.search(r"md5=([^,\s]+)", headers.get("x-goog-hash", ""))
        return hex_of(found[1]) if found else ""

    def _storing(self) -> dict[str, str]:
        location = self.location
        asked = {
            "x-goog-storage-class": location.storage_class.upper(),
            "x-goog-encryption-kms-key-name": location.kms_key,
        }
        return {name: value for name, value in asked.items() if value}

    def _condition(self, replaces: Replaces) -> dict[str, str]:
        if isinstance(replaces, Info):
            return {"x-goog-if-generation-match": replaces.generation or self._generation_of(replaces)}
        return {} if replaces == ANYTHING else {"x-goog-if-generation-match": "0"}

    def copy(self, info: Info, key: str, replaces: Replaces) -> None:
        source = f"/{self.location.bucket}/{quote(info.key)}"
        headers = {"x-goog-copy-source": source, "x-goog-copy-source-if-match": f'"{info.etag}"'}
        self._ask("PUT", key, headers=headers | self._storing() | self._condition(replaces))

    def complete(
        self, key: str, upload: str, parts: list[Part], replaces: Replaces, metadata: Mapping[str, str]
    ) -> str:
        """Complete a multipart upload without a precondition, which GCS lacks. The caller has just checked it."""
        return super().complete(key, upload, parts, ANYTHING, metadata)

    def _generation_of(self, listed: Info) -> str:
        there = self.stat(listed.key)
        if there is None or there.etag != listed.etag:
            raise ObjectConflictError(f"{self.named(listed.key)} was changed by another writer")
        return there.generation
