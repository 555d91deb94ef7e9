"""Ranks the matches of `get --newest` by whether a trainer can resume from them.

Logs, metrics and results are written after the checkpoint beside them, so the save time alone would prefer them.
"""

import re
from fnmatch import fnmatchcase
from functools import lru_cache

from node.agent.api.snapshots import reads_as_directory
from node.ingest.root.checkpoints.matcher import ANY_FILE, is_named_like_a_save
from protocol.fleet import Fleet
from protocol.names import called, is_composite, is_folder
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.values import NO_DIGEST, SNAPSHOT_MARK, Record

NEVER, SIDE_FILE, DATABASE, FILE, DIRECTORY = range(5)
SHARD = DIRECTORY + 1  # only a ceiling: any file of a step directory may decide that directory's rank

_LOG = re.compile(
    r".*\.(?:log|out|err|wandb)(?:\.\d+)?|.*tfevents.*|(?:offline-)?run-\d{8}_\d{6}-.+"
    r"|(?:.*[-_.])?(?:logs?|metrics|history|progress|stdout|stderr)(?:(?:[-_.].*)?\.(?:jsonl?|csv|tsv|txt))?",
    re.IGNORECASE | re.DOTALL,
)
_SIDE_FILE = re.compile(
    r".*\.(?:jsonl?|csv|tsv|txt|ya?ml|toml|md|html|png|jpe?g|svg|gif|mp4|pdf|py|sh|lock|pid)|latest|done|_success|\..*",
    re.IGNORECASE | re.DOTALL,
)
_DATABASE_ENDINGS = (".db", ".sqlite", ".sqlite3")


def suitability(record: Record, glob: str, holds_checkpoints: bool) -> int:
    """Return a version's rank among the matches of a glob. One that ranks `NEVER` is not returned, even if alone.

    A glob that itself names a log or a side file, such as `*.log`, asks for those. Otherwise logs never match, and
    neither do side files, such as `config.json`, in a kind or a directory that holds checkpoints.
    """
    last, asked = called(record.name).rpartition("/")[2], glob.rstrip("/").rpartition("/")[2]
    is_asked = not asked.endswith("*") or bool(_LOG.fullmatch(asked.strip("*")))
    if _LOG.fullmatch(last):
        return SIDE_FILE if is_asked else NEVER
    if reads_as_directory(record):
        return DIRECTORY
    if _SIDE_FILE.fullmatch(last):
        return SIDE_FILE if is_asked or not (holds_checkpoints or "checkpoint" in glob) else NEVER
    return DATABASE if SNAPSHOT_MARK in record.meta or last.endswith(_DATABASE_ENDINGS) else FILE


def ceiling(name: str, with_steps: bool) -> int:
    """Return the highest rank that a plain version with this name can have. It is much faster than `suitability`."""
    folder, _, last = name.rpartition("/")
    _, dot, extension = last.rpartition(".")
    return _ceiling(folder, extension if dot else "", with_steps)


@lru_cache(maxsize=256)  # names arrive in order
def _ceiling(folder: str, extension: str, with_steps: bool) -> int:
    if is_folder(folder):  # a glob for directories also finds one that is named like a log
        return DIRECTORY
    example = Record(f"{folder}/x.{extension}", 0, "", NO_DIGEST, NO_DIGEST, 0)  # another stem only ranks lower
    rank = suitability(example, "x", holds_checkpoints=False)
    return SHARD if rank == FILE and with_steps and any(map(is_named_like_a_save, folder.split("/"))) else rank


def may_be_shard(record: Record) -> bool:
    """Whether a version is a plain file, and not a log, a side file or a database."""
    return suitability(record, "*", holds_checkpoints=False) == FILE and not is_composite(record.name)


def step_directory_of(fleet: Fleet, record: Record, glob: str) -> str:
    """Return the name of the step directory in which a file is a shard of a save, if the glob matches that directory.

    Returns "" for any other version, and if the kind selects only some of the directory's files.
    """
    kind = fleet.kind(record.kind)
    if kind is None or kind.usual_folders or IN_ROOT_MARK not in record.meta:
        return ""
    parts = record.name.split("/")
    path_start = 2 if kind.namespace == "node" else 1
    while len(parts) > path_start + 1:
        parts.pop()
        if is_named_like_a_save(parts[-1]):
            name = "/".join(parts)
            has_all_files = kind.matches("/".join([*parts[path_start:], ANY_FILE]))
            return name if has_all_files and fnmatchcase(name, glob.rstrip("/")) and may_be_shard(record) else ""
    return ""
