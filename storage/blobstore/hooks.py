"""What the blob store tells its owner, and what it asks before it moves or distrusts a user's file."""

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from protocol.values import Place


@dataclass(frozen=True, slots=True, kw_only=True)
class BlobStoreHooks:
    """The callbacks of a blob store. Each may run in any thread. Paths are relative to the root."""

    # Reports. The text is the reason.
    on_withdrawn: Callable[[Place, str], None]  # the file at a recorded location is missing or was modified
    on_damaged: Callable[[Place, str], None]  # the file was corrupt and has been quarantined
    on_recognised: Callable[[Place, Place], None]  # the file's stat changed, but its content did not
    on_set_aside: Callable[[str, Path], None]  # a changed replica has moved to this entry of the trash
    # Gets each uncommitted path in `.spore/`, and whether a note of it must be durable.
    on_private: Callable[[Collection[str], bool], None]
    while_hashed: Callable[[str, int], AbstractContextManager[None]]  # encloses the hashing of a file of this size

    # Questions.
    # Whether a program has written known bytes again. With a location, the watcher would not ingest that file.
    awaits_version: Callable[[Place], bool]
    keeps_as_written: Callable[[Place], bool]  # gives a user's overwritten file a new mtime; otherwise it is damaged
    recognise_derived: Callable[[str], bool]  # compares a path in `Places.derived` with its source
    vacate: Callable[[str], bool]  # sets aside a file in a `replicas` directory
    is_read_only: Callable[[str], bool]  # `vacate` applies to such a guest's path too
