"""Mutants of directories that are stored as their archive before they are extracted."""

from __future__ import annotations

from mutant import CORRUPTING, FILLING, LOSING, Mutant

_CORE, _STORE = "-x tests/protocol/core/test_extraction.py", "-x tests/storage/test_stored_archives.py"
_PUBLICATION = "protocol/transfers/publication.py"

MANY_FILES_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "accepts an archive that no node can extract",
        "storage/archive/tree.py",
        "        _require(read(len(between), after) == between, entry)\n",
        "",
        f"{_STORE} -k could_extract",
    ),
    Mutant(
        CORRUPTING,
        "replaces a directory with an older version whose extraction took longer",
        "storage/blobstore/folder_publication.py",
        "if older is not None and self._has_overtaken(older, item):",
        "if False:",
        f"{_STORE} -k late_extraction",
    ),
    Mutant(
        LOSING,
        "cannot undelete a directory that was deleted before its extraction",
        "storage/blobstore/trash.py",
        "record.name) and path.is_dir():",
        "record.name):",
        f"{_STORE} -k trash",
    ),
    Mutant(
        CORRUPTING,
        "reports a directory as delivered to a node that wants it, before its files exist",
        _PUBLICATION,
        "is_ours or self.policy.wants(record) or ",
        "is_ours or ",
        f"{_CORE} -k before_their_receipt",
    ),
    Mutant(
        FILLING,
        "keeps the archive of a directory beside its files",
        "protocol/transfers/release.py",
        "        publications.when_extracted(self.on_spare)\n",
        "",
        f"{_CORE} -k outlasts",
    ),
)
