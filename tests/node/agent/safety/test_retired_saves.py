"""A retired multi-host save excuses its own files, and no file that arrived later with an old time."""

import os
import shutil
from unittest.mock import Mock

import pytest

from node.agent.safety import shares
from node.agent.verifier.directory import Written
from node.capture.watch.deferral import Deferred
from node.capture.watch.shares import watched
from node.capture.watch.shares.registry import Shared
from protocol.shares.records import Job
from protocol.streams.sharing import RetiredSaveError
from storage.archive.tree import read_tree
from tests.support.components.observed import probe_of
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
        return shares.not_in_shares(agent, Mock(top=str(tmp_path)), differing, 1)

    while (save / ".metadata").stat().st_ctime_ns <= tree.mtime_ns:  # the agent holds a file by a hard link
        os.link(save / ".metadata", tmp_path / "held")
        (tmp_path / "held").unlink()
    assert lacking() == {}
    ARRIVALS[path](old, save)
    assert f"step-1/{path}" in lacking()


@pytest.mark.parametrize(("written_ns", "added_ns"), [(15, 15), (25, 25), (5, 25)], ids=["slow rank", "new", "moved"])
def test_a_watch_takes_no_later_file_for_a_part_of_a_retired_save(tmp_path, monkeypatch, written_ns, added_ns):
    save = write_folder(tmp_path / "step-1", {"__0_0.distcp": b"0"})
    os.utime(save / "__0_0.distcp", ns=(10, 10))
    first = Shared("watch/run/step-1", "epoch", read_tree(save).mark, 1, "job", saved_ns=10, files=1)
    known = {str(save): first, "next": Shared("watch/run/step-2", saved_ns=20)}
    monkeypatch.setattr(Job, "parse", lambda _: Mock(id="job"))
    registration = Mock(job={}, job_ns=1, series="run")
    probe = probe_of(tmp_path)
    watch = watched.WatchedShares(Mock(), Mock(directories=known), registration, Mock(root=tmp_path), probe)
    watch._require_ready = watch._describe = Mock()
    watch._upload = Mock(side_effect=RetiredSaveError("retired"))
    watch._remember_as_shared = lambda folder, shared: known.update({str(folder): shared})
    (save / "export.bin").touch()
    os.utime(save / "export.bin", ns=(written_ns, written_ns))
    os.utime(save, ns=(added_ns, added_ns))
    if added_ns < known["next"].saved_ns:
        assert watch.store_if_share("step-1", Mock())
        return
    for _ in range(2):
        with pytest.raises(Deferred):
            watch.store_if_share("step-1", Mock())
        assert known[str(save)].mark == first.mark
        known["next"] = Shared("watch/run/step-3", saved_ns=30)
