"""Restores that exceed the real limits on patterns, gaps, ordered checkpoints and retries."""

import os
from random import Random
from unittest.mock import Mock

import pytest

from node.base.ipc.errors import CommandError
from node.commands.restore import publication, workflow
from node.commands.restore.selection import SUBSET_PATHS_MAX, Selection
from node.commands.restore.staging import GAP_BYTES_MAX
from protocol.errors import Code
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.trees import write


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def files_in(top):
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


@pytest.mark.costly
def test_hundreds_of_patterns_select_exactly_their_files(run, tmp_path):
    files = {f"shard-{rank}": b"%d" % rank for rank in range(SUBSET_PATHS_MAX + 2)}
    for path, content in files.items():
        write(run.top / path, content)
    run.snapshot()
    del files["shard-7"]
    run.restore(tmp_path / "back", only=Selection(list(files)))
    assert files_in(tmp_path / "back") == files


@pytest.mark.parametrize("has_ranges", [True, False])
def test_files_on_both_sides_of_a_long_gap_in_a_pack_are_restored(run, tmp_path, has_ranges):
    files = {name: Random(name).randbytes(GAP_BYTES_MAX * 2 // 3) for name in "abcde"}
    for path, content in files.items():
        write(run.top / path, content)
    run.snapshot()
    run.has_ranges = has_ranges
    entries = sorted(map(run.listing.get, files), key=lambda entry: entry.extents)
    wanted = [entries[0].path, entries[-1].path]
    run.restore(tmp_path / "back", only=Selection(wanted))
    assert files_in(tmp_path / "back") == {path: files[path] for path in wanted}
    pack = run.listing.index.parts[entries[0].extents[0][0]]
    assert run.read.count(pack) == 1 + has_ranges


@pytest.mark.costly
def test_the_last_of_many_checkpoints_is_the_newest_file_where_times_cannot_be_set(tmp_path, monkeypatch):
    saved_ns = {f"step-{step}.pt": step for step in range(publication.ORDERED_MAX + 4)}
    for path in (*reversed(saved_ns), publication.PUBLISHING):
        write(tmp_path / path, NEW)
    monkeypatch.setattr(publication, "set_mtime", lambda *_: None)
    publication.keep_save_order(str(tmp_path), saved_ns, ())
    by_time = sorted(saved_ns, key=lambda path: (os.stat(tmp_path / path).st_mtime_ns, -saved_ns[path]))  # a tie fails
    assert by_time[-publication.ORDERED_MAX :] == list(saved_ns)[-publication.ORDERED_MAX :]


def test_a_run_that_prunes_faster_than_it_is_restored_leaves_the_local_save(run, tmp_path, monkeypatch):
    write(run.top / "model.chk", NEW)
    run.snapshot()
    local = write(tmp_path / "back/model.chk", OLD)
    monkeypatch.setattr(workflow._Job, "first_of", attempts := Mock(side_effect=workflow._Pruned))
    with pytest.raises(CommandError) as failure:
        run.restore(tmp_path / "back")
    assert (failure.value.code, attempts.call_count) == (Code.UNAVAILABLE, workflow.ROUNDS_MAX)
    assert local.read_bytes() == OLD
