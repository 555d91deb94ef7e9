"""Names the artifacts that a copy of an offline wandb run lacks.

wandb keeps their files outside the run until `wandb sync`, and logs only the absolute paths (`_add_local_file` in
wandb/sdk/artifacts/artifact.py). spore does not send them, because wandb would not find them at another path, and a log
can name any file of its machine.
"""

import mmap
import os
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from node.copying.mirror.runs import LOG_HEAD_BYTES, fields
from node.saves.formats import DamagedError, log_records, opened
from protocol.errors import Code, Reason

OFFLINE_LOG = re.compile(r"/offline-run-[^/]+/run-[^/]+\.wandb\Z")
SYNCED = ".synced"  # the suffix of the marker that `wandb sync` leaves beside a log (wandb/cli/beta_sync.py)
# Field numbers in wandb/proto/wandb_internal.proto
RECORD_ARTIFACT = 8
ARTIFACT_NAME, ARTIFACT_MANIFEST = 5, 12
MANIFEST_CONTENTS, MANIFEST_FILE = 4, 5
ENTRY_PATH, ENTRY_LOCAL_PATH = 1, 6
REMEDY = "copy it by its path, or run `wandb sync` at the source"


def artifact_warnings(source: str, local: str, paths: Collection[str]) -> list[dict[str, str]]:
    """Return a warning for each artifact file that is not among the `paths` that were copied from `source`.

    The logs are read below `local`, which is the source or the copy.
    """
    warnings = []
    for path in paths:
        if OFFLINE_LOG.search(f"{source}/{path}") and path + SYNCED not in paths:
            for name, stored in _artifact_files(Path(local, path)):
                if stored and stored.removeprefix(f"{source}/") not in paths:  # a reference has no local file
                    why = f"the artifact {name} is not copied, because wandb keeps it in {stored}; {REMEDY}"
                    warnings.append({"path": path, "why": Reason(Code.FILE_MISSING, why)})
    return warnings


def _artifact_files(log: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and the stored path of each artifact file in a log. An empty or unreadable log has none."""
    with (
        suppress(DamagedError, ValueError),
        opened(log) as file,
        mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE, mmap.PROT_READ) as content,
    ):
        for record in log_records(content, LOG_HEAD_BYTES):
            for artifact in fields(record, RECORD_ARTIFACT):
                name = _text(artifact, ARTIFACT_NAME)
                manifest = b"".join(fields(artifact, ARTIFACT_MANIFEST))
                # A very long manifest is in a subdirectory of the staging directory (sdk/interface/interface.py).
                yield name, _text(manifest, MANIFEST_FILE).rpartition("/artifact_manifests/")[0]
                for entry in fields(manifest, MANIFEST_CONTENTS):
                    yield f"{name}/{_text(entry, ENTRY_PATH)}", _text(entry, ENTRY_LOCAL_PATH)


def _text(message: bytes, number: int) -> str:
    return os.fsdecode(b"".join(fields(message, number)))
