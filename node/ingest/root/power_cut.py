"""Recognizes that the machine has crashed, which may have damaged the writes that spore had not synced yet."""

from node.ingest.files.crashes import booted_ns
from storage.manifest.file import CRASH_NOTICED
from storage.manifest.manifest import Manifest


def crash_noticed_ns(manifest: Manifest) -> int:
    """Return the last start that followed an unclean stop, or 0. A clean restart keeps it, for the unread files."""
    return int(manifest.fact(CRASH_NOTICED) or 0)


def has_crashed_since(manifest: Manifest, time_ns: int) -> bool:
    """Whether the machine has booted after this time, and an agent has found an unclean stop since that boot."""
    return time_ns < booted_ns() < crash_noticed_ns(manifest)
