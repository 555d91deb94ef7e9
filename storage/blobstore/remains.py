"""Reads a private copy that no longer matches its digest."""

import os
from contextlib import suppress
from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from protocol.values import Digest
from storage.portable.no_follow import FILE_FLAGS


def read_remains(own: Path, digest: Digest, offset: int) -> bytes:
    """Return up to a chunk of a damaged copy below a root's `.spore`, or b"" if there is none.

    A link to a user's file is left out, because it may have other, private content by now.
    """
    name = digest.hex()
    for pattern in (f"versions/{name}", f"versions/{name}.*", f"quarantine/{name}-*"):
        for path in own.glob(pattern):
            with suppress(OSError), open(os.open(path, FILE_FLAGS), "rb") as file:
                return os.pread(file.fileno(), CHUNK_BYTES, offset)
    return b""
