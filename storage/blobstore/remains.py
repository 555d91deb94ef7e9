"""Finds a private copy that no longer matches its digest."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from protocol.values import Digest
from storage.portable.no_follow import FILE_FLAGS


def open_remains(own: Path, digest: Digest) -> BinaryIO | None:
    """Open a damaged copy below a root's `.spore`. A link to a user's file is left out: it may have private content."""
    name = digest.hex()
    for pattern in (f"versions/{name}", f"versions/{name}.*", f"quarantine/{name}-*"):
        for path in own.glob(pattern):
            with suppress(OSError):
                return open(os.open(path, FILE_FLAGS), "rb")
    return None
