"""The default data directory, and the check that precedes a join."""

import errno
import os
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.agent.enrollment import data_directory, join
from node.agent.enrollment.data_directory import choose_default_folder
from node.base.ipc import address
from node.base.ipc.address import default_folder, substitute_folders
from node.base.ipc.errors import CommandError
from node.commands.workflows.create_cluster import create_cluster
from spore import local_socket
from spore.connection import node_folder


@pytest.fixture(autouse=True)
def usual(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("home", "first", "second"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("SPORE_DIR", raising=False)
    for module in (address, local_socket):
        monkeypatch.setattr(module, "SUBSTITUTE_PARENTS", (tmp_path / "first", tmp_path / "second"))
    return tmp_path / "home/.spore"


@pytest.fixture
def nfs(usual: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_directory, "network_file_system", {usual: "nfs"}.get)


def test_a_usable_home_stays_the_default(usual: Path) -> None:
    assert choose_default_folder() == usual
    assert os.listdir(usual.parent) == []


@pytest.mark.parametrize("call", ["os.fchmod", "fcntl.flock", "socket.socket.bind", "sqlite3.connect"])
def test_a_failed_probe_refuses_a_new_node_and_moves_no_existing_one(
    usual: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    failing = Mock(side_effect=OSError(errno.ENOTSUP, "unsupported"))
    monkeypatch.setattr(call, failing)
    (usual / "identity").mkdir(parents=True)
    assert (choose_default_folder(), failing.called) == (usual, False)
    assert "unsupported" in data_directory.why_unusable(usual, is_ephemeral=True)


def test_commands_and_the_client_find_the_substitute(usual: Path, nfs: None) -> None:
    (usual / "identity").mkdir(parents=True)  # the file server's own node
    chosen = choose_default_folder()
    (chosen / "identity").mkdir()
    assert chosen == substitute_folders()[0] == default_folder() == node_folder(None) == choose_default_folder()


def test_a_symlink_is_no_substitute(tmp_path: Path, nfs: None) -> None:
    first, second = substitute_folders()
    first.symlink_to(tmp_path)
    assert choose_default_folder() == second == default_folder()


def test_a_persistent_node_is_refused_before_its_token_is_sent(
    usual: Path, nfs: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join, "parse_token", lambda _: Mock(["expires_at"], expires_at=2**40, ephemeral=False))
    for directory, why in ((usual, "network file system"), (choose_default_folder(), "is temporary")):
        with pytest.raises(join.JoinError, match=why):
            join.join_cluster("token", directory, "a", clock=time.time)
        with pytest.raises(CommandError, match=why):
            create_cluster(directory, None, "a", "127.0.0.1:7946", (), start=False)
