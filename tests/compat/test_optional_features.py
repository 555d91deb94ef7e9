"""spore runs on builds of Python that lack optional features, as conda-forge's does."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.peers.transports import scratch
from storage import files
from storage.files import FileLayer
from tests.tools.optional_features import in_the_product, is_optional, unguarded

pytestmark = pytest.mark.system


def test_every_optional_feature_has_a_fallback() -> None:
    assert in_the_product() == []


@pytest.mark.main
def test_the_check_finds_unguarded_uses_and_accepts_guarded_ones() -> None:
    source = """from os import memfd_create
def guarded():
    return os.pidfd_open(1) if hasattr(os, "pidfd_open") else os.getpid()
def bare(connection):
    os.pidfd_open(1), os.no_such_call, connection.deserialize
"""
    assert unguarded(source, is_optional) == [
        "1: os.memfd_create",
        "5: os.pidfd_open",
        "5: os.no_such_call",
        "5: connection.deserialize",
    ]


@pytest.mark.main
def test_the_kernel_still_copies_when_python_has_no_copy_file_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "copy_file_range", raising=False)
    (tmp_path / "source").write_bytes(b"0123456789")
    with (tmp_path / "source").open("rb") as source, (tmp_path / "target").open("wb") as target:
        assert FileLayer().copy_file_range(source.fileno(), target.fileno(), 1 << 40, 6, 2) == 4
        with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
            FileLayer().copy_file_range(target.fileno(), source.fileno(), 1, 0, 0)
    assert (tmp_path / "target").read_bytes() == b"\x00\x006789"


@pytest.mark.main
def test_staged_bytes_are_copied_when_the_c_library_has_no_copy_file_range_either(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "copy_file_range", raising=False)
    monkeypatch.setattr(files, "_libc", SimpleNamespace)
    content = os.urandom((2 << 20) + 5)
    (tmp_path / "source").write_bytes(content)
    with (tmp_path / "source").open("rb") as source, (tmp_path / "target").open("wb") as target:
        staged = SimpleNamespace(locate=lambda at: (source.fileno(), at, len(content) - at))
        scratch._copy(staged, target.fileno(), 0, len(content))
    assert (tmp_path / "target").read_bytes() == content
