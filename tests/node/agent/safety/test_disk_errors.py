"""A disk error hides no node, place or file from the safety check."""

import errno
import math
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from node.agent.safety import nodes
from node.agent.verifier import root
from node.base.files.git_rules import read_lines
from node.base.files.stability import has_log
from node.copying.mirror.endpoint.user_lists import listed
from node.copying.mirror.outputs import outputs
from node.reader.store import _files_in
from spore.hooks.gathering import files_in
from tests.support.disks.failing_calls import failing


@pytest.mark.parametrize("path", ["", "identity/node.pem"])
def test_a_node_on_a_failing_disk_is_not_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    other = tmp_path / "other"
    other.mkdir()
    nodes.add_to_list(nodes.NODES, str(other))
    with failing("stat", other / path), pytest.raises(OSError, match="Input/output"):
        nodes.other_nodes(tmp_path / ".spore")


def test_a_list_on_a_failing_disk_is_not_empty(tmp_path: Path) -> None:
    with failing("stat", tmp_path / "runs", errno.EACCES):  # in another user's home directory
        assert listed("runs", str(tmp_path)) == []
    with failing("stat", tmp_path / "runs"), pytest.raises(OSError, match="Input/output"):
        listed("runs", str(tmp_path))


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_an_unreadable_directory_among_replicas_ends_the_check(tmp_path: Path, number: int) -> None:
    context = MagicMock()
    context.store.configure_mock(root=tmp_path, shared=False, replica_folders=("games/",))
    assert not root.unknown_content(context)
    with failing("scandir", tmp_path / "games", number), pytest.raises(OSError, match="games"):
        root.unknown_content(context)


def test_a_file_beside_a_mirror_is_reported_if_its_disk_fails_during_the_walk(tmp_path: Path) -> None:
    result = tmp_path / "result"
    result.touch()
    with failing("stat", result):
        assert str(result) in outputs(str(tmp_path), (), math.inf)


@pytest.mark.parametrize("list_files", [files_in, _files_in], ids=["a host's share", "a downloaded backup"])
def test_a_listing_leaves_out_no_directory(tmp_path: Path, list_files) -> None:
    (tmp_path / "shards").mkdir()
    (tmp_path / "shards/0").touch()
    assert [*list_files(tmp_path)] == ["shards/0"]
    with failing("scandir", tmp_path / "shards"), pytest.raises(OSError, match="Input/output"):
        list_files(tmp_path)


def test_a_database_whose_log_cannot_be_examined_is_not_closed(tmp_path: Path) -> None:
    with failing("stat lstat", tmp_path / "a.db-wal"):
        assert has_log(str(tmp_path / "a.db"))


def test_an_ignore_file_on_a_failing_disk_is_not_empty(tmp_path: Path) -> None:
    rules = tmp_path / ".gitignore"
    rules.write_text("private\n")
    with failing("stat", rules, errno.EACCES):  # git's global file may be in another user's home directory
        assert read_lines(str(rules)) == ()
    with failing("stat", rules), pytest.raises(OSError, match="Input/output"):
        read_lines(str(rules))
