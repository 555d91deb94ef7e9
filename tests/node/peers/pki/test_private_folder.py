"""Tests that other accounts on the machine can neither read nor lock anything in a node's data directory."""

import asyncio
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.peers.pki.identity import begin_join, init_identity
from storage.manifest.file import rebuild
from storage.manifest.manifest import Manifest
from storage.portable.file_locks import take_lock

NOW = 1_800_000_000.0


@pytest.fixture(autouse=True, params=[0o000, 0o022, 0o077], ids=oct)
def umask(request: pytest.FixtureRequest) -> Iterator[int]:
    old = os.umask(request.param)
    yield request.param
    os.umask(old)


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def modes_in(folder: Path) -> dict[str, int]:
    return {path.name: mode(path) for path in folder.iterdir()}


def test_other_users_can_traverse_a_new_directory_but_not_list_or_write_it(tmp_path: Path, umask: int) -> None:
    init_identity(tmp_path / "first", "fleet", "a", now=NOW)
    begin_join(tmp_path / "second", "b")
    assert {mode(tmp_path / name) for name in ("first", "second")} == {0o751 & ~umask}
    assert mode(tmp_path / "first/identity") == 0o700


@pytest.mark.costly
def test_the_manifest_and_its_sidecars_are_private(tmp_path: Path) -> None:
    path = tmp_path / "manifest.db"

    async def modes() -> dict[str, int]:
        manifest = await Manifest.open(path, cluster="fleet", node="a")
        found = modes_in(tmp_path)
        await manifest.close()
        return found

    private = dict.fromkeys(("manifest.db", "manifest.db-wal", "manifest.db-shm"), 0o600)
    assert asyncio.run(modes()) == private
    path.chmod(0o644)  # as an older release made it
    assert asyncio.run(modes()) == private
    rebuild(path)
    assert mode(path) == 0o600


def test_a_world_readable_lock_file_is_made_private(tmp_path: Path) -> None:
    (tmp_path / "lock").touch()
    for path in (tmp_path / "lock", tmp_path / "new"):
        with take_lock(path):
            assert mode(path) == 0o600
