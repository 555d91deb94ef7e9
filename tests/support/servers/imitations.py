"""Rules for a `Gate` that give a store one behavior that a provider documents, or that its users have reported."""

import re
from collections.abc import Callable
from dataclasses import replace

from tests.support.servers.gates import Asked, Reply, error

Forward = Callable[[], Reply]


def without_conditions(asked: Asked, store: Forward) -> Reply:
    """Backblaze B2: https://github.com/sathinduga/obsidian-s3-sync-and-backup/issues/78."""
    if asked.method in ("PUT", "POST") and asked.headers.keys() & {"if-match", "if-none-match"}:
        return error(501, "NotImplemented")
    return store()


def without_metadata(asked: Asked, store: Forward) -> Reply:
    """Hugging Face buckets: https://huggingface.co/docs/hub/storage-buckets-s3."""
    reply = store()
    return replace(reply, headers={name: text for name, text in reply.headers.items() if "-meta-" not in name})


def without_copies(asked: Asked, store: Forward) -> Reply:
    return error(501, "NotImplemented") if "x-amz-copy-source" in asked.headers else store()


def without_upload_listing(asked: Asked, store: Forward) -> Reply:
    lists = asked.method == "GET" and asked.query.keys() & {"uploads", "uploadId"}
    return error(501, "NotImplemented") if lists else store()


def with_few_parts(parts_max: int) -> Callable[[Asked, Forward], Reply]:
    """Scaleway: https://www.scaleway.com/en/docs/s3-multipart-upload."""

    def rule(asked: Asked, store: Forward) -> Reply:
        return error(400, "InvalidArgument") if int(asked.query.get("partNumber", 0)) > parts_max else store()

    return rule


def with_reversed_listing(asked: Asked, store: Forward) -> Reply:
    reply = store()
    rows = re.findall(rb"<Contents>.*?</Contents>", reply.body, re.DOTALL) if "list-type" in asked.query else []
    if not rows:
        return reply
    return replace(reply, body=re.sub(rb"<Contents>.*?</Contents>", lambda _: rows.pop(), reply.body, flags=re.DOTALL))


def without_lengths(asked: Asked, store: Forward) -> Reply:
    reply = store()
    if asked.method == "HEAD":
        reply.headers.pop("content-length", None)
    return replace(reply, unsized=True)


def unpacking(text: bytes) -> Callable[[Asked, Forward], Reply]:
    """Cloudflare sends a gzip object as `text` unless the client accepts gzip: github.com/rclone/rclone/issues/8137."""

    def rule(asked: Asked, store: Forward) -> Reply:
        reply = store()
        if asked.query or "gzip" in asked.headers.get("accept-encoding", "") or reply.status >= 300:
            return reply
        return Reply(200, {"etag": f"W/{reply.headers['etag']}"}, text, unsized=True)

    return rule


def archived(asked: Asked, store: Forward) -> Reply:
    """A lifecycle rule has moved every object to Glacier, where it can be neither read nor copied."""
    reads = "x-amz-copy-source" in asked.headers or (asked.method == "GET" and not asked.query)
    return error(403, "InvalidObjectState") if reads else store()


WRITABLE = {
    "no conditions": without_conditions,
    "no metadata": without_metadata,
    "no copies": without_copies,
    "no listing of uploads": without_upload_listing,
    "1,000 parts": with_few_parts(1000),
    "reversed listing": with_reversed_listing,
    "no Content-Length": without_lengths,
}
