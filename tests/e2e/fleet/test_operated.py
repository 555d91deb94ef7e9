"""Tests operator situations on real agents: a relative root, a sparse file, an ASCII locale and CA rotation."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from node.config.local_host import root_of
from protocol.fleet import Host
from tests.support.clusters.agents import running
from tests.support.disks.folders import write_folder
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes


@pytest.mark.main
def test_a_relative_root_is_resolved_against_the_data_directory() -> None:
    with running({"a": {"root": "relative-root"}}) as fleet:
        assert (fleet.nodes["a"].folder / "relative-root/.spore").is_dir()


def test_a_store_below_the_working_directory_stays_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(write_folder(tmp_path, {"data/.spore/store": b""}))
    assert root_of(Host("a", root="data"), tmp_path / "node") == tmp_path / "data"


def test_get_leaves_holes_where_a_file_has_only_zeros(tmp_path: Path) -> None:
    content = b"a" + bytes(16 << 20)
    (tmp_path / "holes").write_bytes(content)
    with running({"a": {}}) as fleet:
        fleet.spore("a", "put", str(tmp_path / "holes"), "--kind", "npz")
        fleet.spore("a", "get", "npz/holes", "-o", str(tmp_path / "got"))
    assert (tmp_path / "got").read_bytes() == content
    assert (tmp_path / "got").stat().st_blocks * 512 < len(content) / 2


def test_characters_that_the_locale_cannot_print_are_escaped(tmp_path: Path) -> None:
    (tmp_path / "hosts.yaml").write_bytes("hosts: {a: {ssh_host: 192.0.2.1, owner: Zoë}}".encode())
    command = [sys.executable, "-m", "node.cli", "check", "--convert", str(tmp_path / "hosts.yaml")]
    assert rb'"Zo\xeb"' in subprocess.check_output(command, env={**os.environ, "PYTHONIOENCODING": "ascii"})


def test_rotate_warns_of_a_second_issuer() -> None:
    with running({"a": {}, "b": {"issuer": True}}) as fleet:
        assert "b would keep signing with the old key" in fleet.spore("a", "rotate", "begin").stderr


def test_status_and_peers_show_the_version():
    release = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    with running() as fleet:
        fleet.until(lambda: {peer["release"] for peer in fleet.ask("a", "peers")} == {release}, "a knows all versions")
        assert f"version  {release}" in fleet.spore("a", "status").stdout
        assert fleet.spore("a", "peers", "--wide").stdout.count(release) == 2
