"""Lists in a mounted bucket the files that a machine has written and not yet uploaded.

Objects appear one by one, so a machine that vanishes can leave half a checkpoint. Its list lets the next one say so.
"""

import json
from contextlib import suppress

from node.objectstore.bucket import Bucket
from node.objectstore.locations import OWN_FOLDER
from node.objectstore.values import ANYTHING, BucketDeniedError, ObjectConflictError

FOLDER = f"{OWN_FOLDER}/unfinished/"


class UnfinishedFiles:
    """Writes the list of one mounted directory whenever it changes."""

    def __init__(self) -> None:
        self._stored: tuple[str, dict[str, str]] | None = None

    def store(self, bucket: Bucket, writer: str, etags: dict[str, str]) -> None:
        """`etags` has the ETag of each file's outdated object, or "" for a new file. Raises BucketError."""
        if self._stored == (writer, etags):
            return
        key = bucket.location.key(FOLDER + writer)
        with suppress(BucketDeniedError, ObjectConflictError):  # the bucket may be read-only or write-once
            if etags:
                bucket.put(key, json.dumps(etags).encode(), ANYTHING)
            else:
                bucket.delete(key)
        self._stored = writer, etags


def unfinished_elsewhere(bucket: Bucket, writer: str, etags: dict[str, str]) -> dict[str, str]:
    """Return a warning for each of the other writers' unsent files, newest first. `etags` describes all objects."""
    warnings: dict[str, str] = {}
    for info in sorted(bucket.objects(bucket.location.key(FOLDER)), key=lambda info: -info.modified):
        if info.key.endswith(writer) or not (found := bucket.get(info.key)):
            continue
        why = (
            "another machine wrote it and has not uploaded it, so do not resume from a checkpoint that includes it; "
            f"delete {bucket.named(info.key)} to end this warning"
        )
        with suppress(ValueError, AttributeError):  # a damaged list must not prevent the download
            warnings |= {name: why for name, old in json.loads(found[1]).items() if etags.get(name, "") == old}
    return warnings
