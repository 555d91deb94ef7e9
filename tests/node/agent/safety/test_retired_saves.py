"""A retired multi-host save excuses its own files, and no file that arrived later with an old time."""

import os
import shutil
from unittest.mock import Mock

import pytest

from node.agent.safety import shares
from node.agent.verifier.directory import Written
from node.capture.watch.shares.registry import Shared
from storage.archive.tree import read_tree
from tests.support.disks.folders import write_folder

ARRIVALS = {
    "export.bin": lambda old, save: (old / "export.bin").rename(save / "export.bin"),
    "old/export.bin": lambda old, save: old.rename(save / "old"),
    "__0_0.distcp": lambda old, save: shutil.copy2(old / "export.bin", save / "__0_0.distcp"),
}


@pytest.mark.parametrize("path", ARRIVALS)
def test_a_file_with_an_old_time_is_not_part_of_a_retired_save(tmp_path, monkeypatch, path):
    old = write_folder(tmp_path / "old", {"export.bin": b"older"})
    save = write_folder(tmp_path / "step-1", {"__0_0.distcp": b"0", ".metadata": b"m"})
    tree = read_tree(save)
    agent = Mock()
    agent.watches.shares.directories = {str(save): Shared("watch/run/step-1", mark=tree.mark, saved_ns=tree.mtime_ns)}
    monkeypatch.setattr(shares, "on_loop", lambda *_: [])

    def lacking():
        files = [file for file in save.rglob("*") if file.is_file()]
        differing = {str(file.relative_to(tmp_path)): Written(file.stat().st_mtime_ns) for file in files}
        return shares.not_in_shares(agent, Mock(top=str(tmp_path)), differing, 1, has_ended=True)

    while (save / ".metadata").stat().st_ctime_ns <= tree.mtime_ns:  # the agent holds a file by a hard link
        os.link(save / ".metadata", tmp_path / "held")
        (tmp_path / "held").unlink()
    assert lacking() == {}
    ARRIVALS[path](old, save)
    assert f"step-1/{path}" in lacking()
