"""Ranks the matches of `get --newest` by whether a trainer can resume from them.

Logs, metrics and results are written after the checkpoint beside them, so the save time alone would prefer them.
"""

from __future__ import annotations

import re

from node.agent.api.snapshots import is_folder_snapshot
from protocol.names import called, is_folder
from protocol.values import SNAPSHOT_MARK, Record

NEVER, SIDE_FILE, DATABASE, FILE, DIRECTORY = range(5)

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
    if is_folder(record.name) or is_folder_snapshot(record):
        return DIRECTORY
    if _SIDE_FILE.fullmatch(last):
        return SIDE_FILE if is_asked or not (holds_checkpoints or "checkpoint" in glob) else NEVER
    return DATABASE if SNAPSHOT_MARK in record.meta or last.endswith(_DATABASE_ENDINGS) else FILE
