"""Tests how the download of a multi-host save reports a failure of the local disk."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from node.base.ipc.errors import CommandError
from node.run.hosts.agreement import Agreement
from node.run.hosts.save_download import LocalFiles, SaveDownload
from node.run.restoring.resume import KnownRun, Resumption
from protocol.errors import Code
from storage.portable.shares import PARTIAL, needs_of
from tests.support.disks.folders import write_folder


def test_a_staging_directory_that_cannot_be_listed_fails_the_restore_and_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_folder(tmp_path, {f"step-1/{PARTIAL}": b""})
    staging = tmp_path / ".spore-restore/saves/abc/step-1"
    scandir = os.scandir

    def failing_in_staging(path: Any) -> Any:
        if path == staging:
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", failing_in_staging)
    save = {"name": "watch/run/step-1", "path": "step-1", "digest": "abc"}
    download = SaveDownload(tmp_path / "no-agent", tmp_path, save, 0, lambda request, arguments: iter(()))
    resumption = Resumption(tmp_path / "no-agent", "run", tmp_path, 0, False, print)
    agreement = Agreement(resumption, KnownRun("", [], False), whole=False)
    with pytest.raises(CommandError) as raised:  # and no older save is tried
        agreement._try_restore(lambda aside: download.run(needs_of([], 0, False), LocalFiles(), aside))
    assert raised.value.code is Code.IO_ERROR
    assert str(staging) in str(raised.value)
    assert (tmp_path / "step-1" / PARTIAL).exists()
