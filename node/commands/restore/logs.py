"""Updates restored logs for programs that are reading them.

TensorBoard keeps an event file open, so it misses the new points of one that was replaced. It also shows each directory
with such a file as a run, even a hidden one, so staged and set-aside event files need other names.
"""

import os
import shutil
import tempfile
from contextlib import closing

from blake3 import blake3

from node.capture.watch.content import blocks
from node.commands.restore.plan import Plan
from node.commands.restore.source import READ_ERRORS, Source
from node.commands.restore.staging import UNFINISHED, PartReader
from node.saves.names import is_log, mentions_log
from protocol.errors import Code, code_of
from storage.errors import FileChangingError
from storage.snapshots.entries import RESTORING, Entry
from storage.snapshots.index import Index
from storage.snapshots.stamps import stamp_of

EVENTS = "tfevents"  # TensorBoard reads each file whose name has this
APPEND = os.O_RDWR | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK


def disguised(path: str) -> str:
    """Return a path in the same directory that TensorBoard does not read."""
    folder, slash, name = path.rpartition("/")
    return folder + slash + name.replace(EVENTS, "tf-events")


def update_logs(root: str, source: Source, index: Index, plan: Plan) -> int:
    """Extend the logs that have only grown, and take them out of a plan. Return the bytes that were added.

    The plan's other event files get aliases.
    """
    differing = {*plan.aside}
    added: dict[str, int] = {}
    for number, entry in enumerate(plan.staged):
        if entry.path in differing and _may_grow(entry.path):
            try:
                added[entry.path] = _append(root, source, index, entry)
                plan.touched += [entry]
                continue
            except (OSError, FileChangingError, *READ_ERRORS) as error:  # the plan then replaces the whole file
                if code_of(error) is Code.BUCKET_UNAVAILABLE:  # each further log would wait as long
                    raise
        if entry.type != "d" and EVENTS in entry.path:
            plan.aliases[entry.path] = f"{UNFINISHED}/log{number}"
    plan.staged = [entry for entry in plan.staged if entry.path not in added]
    plan.moves = [path for path in plan.moves if path not in added]
    plan.aside = [path for path in plan.aside if path not in added]
    return sum(added.values())


def _may_grow(path: str) -> bool:
    """Another text file may name the latest checkpoint, and must not change before that has arrived."""
    return mentions_log(path) if path.endswith(".txt") else is_log(path)


def _append(root: str, source: Source, index: Index, entry: Entry) -> int:
    """Download and append the bytes that a log lacks. Raises FileChangingError unless they make it equal the entry."""
    with (
        open(os.open(f"{root}/{entry.path}", APPEND), "r+b") as log,
        tempfile.TemporaryFile(dir=f"{root}/{RESTORING}") as tail,
    ):
        fd = log.fileno()
        status = os.fstat(fd)
        hasher = blake3()
        for earlier in blocks(fd, 0, status.st_size):
            hasher.update(earlier)
        at = 0
        for number, offset, length in entry.extents:
            at += length
            lacking = min(length, at - status.st_size)
            if lacking > 0 and number in index.parts:
                with closing(PartReader(source, index.parts[number], offset + length)) as reader:
                    for block in reader.range(offset + length - lacking, lacking):
                        hasher.update(block)
                        tail.write(block)
        is_equal = (hasher.hexdigest(), status.st_size + tail.tell()) == (entry.text, entry.size)
        is_linked = status.st_nlink > 1  # the other name may be in a backup, or in the agent's store
        if not is_equal or is_linked or stamp_of(os.fstat(fd)) != stamp_of(status):
            raise FileChangingError(f"{entry.path} cannot be extended")
        tail.seek(0)
        shutil.copyfileobj(tail, log)
        log.flush()
        os.fsync(fd)
    return entry.size - status.st_size
