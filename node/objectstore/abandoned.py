"""Finds and aborts spore's unfinished uploads that nobody will resume. Blocks, and raises BucketError."""

import random
import time

from node.objectstore.bucket import Bucket, Unfinished
from protocol.retention.unfinished_uploads import UploadState, is_abandoned

EXAMINED_MAX = 100  # per listing: each costs a request, and other programs may have left thousands


def abort_abandoned(bucket: Bucket, prefix: str) -> None:
    """Abort the abandoned uploads below a prefix. MinIO lists none by prefix, but expires them itself after a day."""
    listed = bucket.unfinished(prefix) or ()
    old = [each for each in listed if is_abandoned(UploadState(True, time.time() - each.begun_seconds))]
    for upload in random.sample(old, min(len(old), EXAMINED_MAX)):
        state = bucket.upload_state(upload)
        if state is not None and is_abandoned(state):
            bucket.abort_upload(upload.key, upload.upload)


def abort_obsolete(bucket: Bucket, upload: Unfinished, interrupted_seconds: float) -> bool:
    """Abort an obsolete upload of this process. Return False if another node may still be sending it."""
    state = bucket.upload_state(upload)
    idle_seconds = min(interrupted_seconds, state.idle_seconds) if state else interrupted_seconds
    if not is_abandoned(UploadState(True, idle_seconds), is_obsolete=True):
        return False
    bucket.abort_upload(upload.key, upload.upload)
    return True
