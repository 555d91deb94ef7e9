"""Decides when spore aborts an unfinished multipart upload, whose parts a store bills and does not list as objects.

Such an upload never counts as a copy, so an abort loses no content. It loses the parts that a later attempt may reuse.
"""

from dataclasses import dataclass

from protocol.retention.collector.margins import KEPT_MS

RESUMABLE_SECONDS = KEPT_MS // 1000  # a machine may return with its disk, or a user may repeat a transfer
QUIET_SECONDS = 600  # a node that still sends finishes a part sooner, and an open file is uploaded again by then


@dataclass(frozen=True, slots=True)
class UploadState:
    is_ours: bool  # it has spore's label, or a key that only spore writes
    idle_seconds: float  # since it began or received a part, by the store's clock


def is_abandoned(upload: UploadState, is_obsolete: bool = False) -> bool:
    """Whether to abort an upload. `is_obsolete`: this node has sent it, and knows of no version that still needs it.

    Any other node cannot tell an obsolete upload from that of a machine which it has not heard of.
    """
    return upload.is_ours and upload.idle_seconds > (QUIET_SECONDS if is_obsolete else RESUMABLE_SECONDS)
