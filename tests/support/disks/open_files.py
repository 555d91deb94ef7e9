"""Imitates NFS as far as open files go: there, a name under which a file is open blocks its directory's removal."""

import os
from contextlib import suppress
from pathlib import Path

import pytest

from node.capture.watch import file_store
from storage.blobstore import detaching


def imitate_nfs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(detaching, "is_on_nfs", lambda fd: True)
    monkeypatch.setattr(file_store, "is_on_nfs", lambda fd: True)
    monkeypatch.setattr(detaching, "_folders", {})


def open_below(folder: Path) -> list[str]:
    """Return the names below a directory under which this process has a file open."""
    names = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if link.is_file() and link.readlink().is_relative_to(folder):
                names.append(os.path.relpath(link.readlink(), folder))
    return sorted(names)
