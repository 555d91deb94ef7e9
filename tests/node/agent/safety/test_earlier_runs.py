"""`spore safe` finds the runs that a volume records, after their data directory is gone."""

import asyncio
import errno
import os
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.agent.api.handlers import safety
from node.agent.safety import earlier_runs, nodes, place_lists
from node.copying.mirror.endpoint import state
from node.saves.private_directory import ALIVE, make_private_directory
from node.saves.provenance import Provenance
from protocol.composites import Position, index_name
from protocol.streams.summary import Summary
from storage import mounts
from storage.presence import EUCLEAN
from tests.support.core.cores import record
from tests.support.disks.failing_calls import failing
from tests.support.known_faults import known_fault

NO_VOLUME = place_lists._NO_VOLUME


@pytest.fixture(autouse=True)
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "mountinfo").write_text(f"1 0 0:1 / / rw - overlay none\n2 1 0:2 / {tmp_path}/volume rw - xfs /dev/b\n")
    monkeypatch.setattr(mounts, "MOUNTS_FILE", tmp_path / "mountinfo")
    monkeypatch.setattr(place_lists, "_NO_VOLUME", re.compile("overlay /"))  # this one is in a temporary directory
    return tmp_path / "volume"


def new_node(data: Path, stored: str = "") -> MagicMock:
    """Return a node that learns of a snapshot of the directory `stored` once it asks its peers."""
    agent = MagicMock(directory=data)
    index = record(index_name("watch/run7", Position("0" * 16, 1)), 1, meta=Summary(path=stored).meta())
    agent.core.members.peers = {"home": None}
    agent.core.streams.is_up_to_date.return_value = False
    agent.core.streams.level_with = lambda since_ms: agent.post.called
    agent.core.streams.indexes = lambda kind: [index] if agent.post.called else []
    return agent


def runs_found(data: Path, *projects: Path, stored: str = "") -> dict[str, str]:
    return asyncio.run(earlier_runs.earlier_runs(new_node(data, stored), [*map(str, projects)], (), {}))


def recorded(folder: Path, data: Path) -> Path:
    folder.mkdir(parents=True)
    private = make_private_directory(folder, data)
    assert not place_lists.note_run(folder, data, [folder])
    Provenance("run7", "run7").write(folder, data)
    return private


def labelled(folder: Path, data: Path) -> None:
    """Leave the traces of a run of 0.6.0, which wrote no lists."""
    folder.mkdir(parents=True, exist_ok=True)
    make_private_directory(folder, data)
    Provenance("run7", "run7").write(folder, data)


def test_a_run_in_a_directory_of_runs_is_found_from_the_project(tmp_path: Path) -> None:
    recorded(tmp_path / "runs/first", tmp_path / "lost")
    assert runs_found(tmp_path / "new", tmp_path)[f"{tmp_path}/runs/first"] == "run7"


@pytest.mark.parametrize("project", ["", "volume", "volume/code", "far/away"])
def test_a_mount_point_is_found_by_its_attribute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, project: str) -> None:
    attributes: dict[tuple[Path, str], bytes] = {}  # not every file system has them
    monkeypatch.setattr(os, "setxattr", lambda path, name, value: attributes.update({(path, name): value}))
    monkeypatch.setattr(os, "getxattr", lambda path, name: attributes.get((path, name), b""))
    (tmp_path / "volume/code").mkdir(parents=True)
    Provenance("run7", "run7").write(tmp_path / "volume", tmp_path / "lost")
    assert f"{tmp_path}/volume" in runs_found(tmp_path / "new", tmp_path / project)


@pytest.mark.parametrize(
    ("is_shared", "silent_seconds", "is_found"),
    [(True, 1, False), (True, 60, True), (True, -60, True), (False, 1, True)],
)
def test_a_live_run_on_a_file_server_is_left_to_its_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_shared: bool, silent_seconds: int, is_found: bool
) -> None:
    alive = recorded(tmp_path / "other", tmp_path / "elsewhere") / ALIVE
    alive.touch()
    clock = SimpleNamespace(time=lambda: alive.stat().st_mtime + silent_seconds)
    monkeypatch.setattr(earlier_runs, "time", clock)
    monkeypatch.setattr(earlier_runs, "network_file_system", lambda path: is_shared)
    found = runs_found(tmp_path / "data", tmp_path)
    assert (f"{tmp_path}/other" in found) == is_found


@pytest.mark.parametrize(("user", "searched"), [(0, ["/project"]), (1234, [])])
def test_another_user_cannot_choose_where_the_agent_looks(
    monkeypatch: pytest.MonkeyPatch, user: int, searched: list[str]
) -> None:
    inspection = MagicMock(run=AsyncMock(side_effect=InterruptedError))
    inspection.files.projects = []
    monkeypatch.setattr(safety, "Inspection", lambda *_: inspection)
    monkeypatch.setattr(safety, "ask_members", AsyncMock())
    arguments = {"deadline_seconds": 1, "ignore": [], "outside": False, "ending": [], "local": False, "brief": True}
    with pytest.raises(InterruptedError):
        asyncio.run(safety.SafetyHandler.safe(MagicMock(), **arguments, near="/project", user=user))
    assert inspection.files.projects == searched


@pytest.mark.parametrize("mode", [0o755, 0o1777], ids=oct)
def test_a_run_deep_in_a_volume_is_found_from_anywhere(tmp_path: Path, volume: Path, mode: int) -> None:
    volume.mkdir()
    volume.chmod(mode)
    recorded(volume / "a/b/c/first", tmp_path / "lost")
    assert runs_found(tmp_path / "new") == {f"{volume}/a/b/c/first": "run7"}


def test_a_mount_point_without_attributes_is_found_by_its_snapshots(
    tmp_path: Path, volume: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "getxattr", MagicMock(side_effect=OSError(errno.ENOTSUP, "not supported")))
    monkeypatch.setattr(os, "setxattr", os.getxattr)
    volume.mkdir()
    assert "may miss it" in place_lists.note_run(volume, tmp_path / "lost", [volume])
    Provenance("run7", "run7").write(volume, tmp_path / "lost")
    assert runs_found(tmp_path / "new", stored=str(volume)) == {str(volume): "run7"}


def test_a_list_below_the_top_is_found_by_a_user_who_can_write_the_top(tmp_path: Path, volume: Path) -> None:
    volume.mkdir()
    (volume / ".spore-aside").touch()
    recorded(volume / "a/b/first", tmp_path / "lost")
    (volume / ".spore-aside").unlink()
    assert runs_found(tmp_path / "new") == {f"{volume}/a/b/first": "run7"}


def test_a_run_of_another_home_is_found(tmp_path: Path, volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recorded(volume / "a/b/first", tmp_path / "lost")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert runs_found(tmp_path / "new")


@pytest.mark.parametrize("disk", ["system", "volume"])
def test_a_run_on_the_disk_of_a_lost_data_directory_is_found(tmp_path: Path, monkeypatch, disk: str) -> None:
    monkeypatch.setenv("HOME", f"{tmp_path}/{disk}/home")
    recorded(tmp_path / disk / "a/b/first", tmp_path / disk / "lost")
    assert runs_found(tmp_path / "new") == {f"{tmp_path}/{disk}/a/b/first": "run7"}


@pytest.mark.parametrize("path", ["volume/out", "volume/code/out", "home/out", "home/code/out"])
def test_an_unlisted_run_is_found_by_its_private_directory(tmp_path: Path, monkeypatch, path: str) -> None:
    monkeypatch.setenv("HOME", f"{tmp_path}/home")
    labelled(tmp_path / path, tmp_path / "lost")
    assert runs_found(tmp_path / "new") == {f"{tmp_path}/{path}": "run7"}


def test_a_home_directory_on_a_file_server_is_not_searched(tmp_path: Path, volume: Path, monkeypatch) -> None:
    mounts.MOUNTS_FILE.write_text(mounts.MOUNTS_FILE.read_text().replace("- xfs", "- nfs4"))
    monkeypatch.setenv("HOME", str(volume))
    labelled(volume / "out", tmp_path / "elsewhere")
    assert not runs_found(tmp_path / "new")


def test_the_search_at_home_does_not_touch_a_file_server(tmp_path: Path, volume: Path, monkeypatch) -> None:
    mounts.MOUNTS_FILE.write_text(mounts.MOUNTS_FILE.read_text().replace("- xfs", "- nfs4"))
    monkeypatch.setenv("HOME", f"{tmp_path}/home")
    monkeypatch.setattr("node.saves.private_directory._device", lambda path: path.is_relative_to(volume))
    data = tmp_path / "home/.spore"
    data.mkdir(parents=True)
    assert make_private_directory(volume, data).is_relative_to(data)
    lstat = MagicMock(wraps=os.lstat)
    monkeypatch.setattr(os, "lstat", lstat)
    assert not runs_found(data)
    assert str(volume) not in {str(call.args[0]) for call in lstat.call_args_list}


@pytest.mark.parametrize("is_alive", [False, True])
def test_a_label_shows_that_an_ended_rental_used_the_system_disk(tmp_path: Path, is_alive: bool) -> None:
    (tmp_path / "out").mkdir()
    agent = new_node(tmp_path / "new", f"{tmp_path}/out")
    agent.core.members.is_alive.return_value = is_alive
    assert not asyncio.run(earlier_runs.earlier_runs(agent, [], (), {}))
    labelled(tmp_path / "out", tmp_path / "lost")
    assert bool(asyncio.run(earlier_runs.earlier_runs(agent, [], (), {}))) != is_alive


@pytest.mark.costly
def test_a_directory_that_no_list_has_is_found(tmp_path: Path, volume: Path) -> None:
    folder = volume / "a/b/first"
    folder.mkdir(parents=True)
    assert runs_found(tmp_path / "new", stored=str(folder)) == {str(folder): "run7"}
    labelled(folder, tmp_path / "lost")
    found = runs_found(tmp_path / "new")
    with known_fault("The safety check overlooks a directory"):
        assert found


@pytest.mark.parametrize(
    ("calls", "path"),
    [
        ("scandir", ""),
        ("getxattr", ""),
        ("stat lstat", ".spore-aside"),
        ("scandir", ".spore-aside"),
        ("stat", f".spore-aside/runs.{os.geteuid()}"),
    ],
)
def test_a_disk_error_ends_the_search_and_a_refusal_does_not(
    tmp_path: Path, volume: Path, calls: str, path: str
) -> None:
    (volume / ".spore-aside").mkdir(parents=True)
    (volume / f".spore-aside/runs.{os.geteuid()}").touch()
    with failing(calls, volume / path, errno.EACCES):
        assert not runs_found(tmp_path / "new")
    for code in (errno.EIO, errno.ESTALE, EUCLEAN):
        with failing(calls, volume / path, code), pytest.raises(OSError, match=os.strerror(code)):
            runs_found(tmp_path / "new")


@pytest.mark.parametrize(("code", "is_found"), [(errno.ESTALE, True), (errno.EACCES, False)])
def test_a_snapshots_path_on_a_failing_disk_is_checked(tmp_path: Path, volume: Path, code: int, is_found: bool) -> None:
    stored = volume / "a/b/stored"
    with failing("stat", stored, code):
        assert (str(stored) in runs_found(tmp_path / "new", stored=str(stored))) is is_found


def test_a_disk_error_ends_the_search_for_mirrors(volume: Path) -> None:
    with failing("stat lstat", volume / state.root_name()), pytest.raises(OSError, match="Input/output"):
        earlier_runs.earlier_mirrors(())


@pytest.mark.parametrize("path", ["", ".", "…/long", "{}/missing", "{}/\0"])
def test_a_snapshots_path_must_be_a_directory_on_a_disk(tmp_path: Path, volume: Path, path: str) -> None:
    assert not runs_found(tmp_path / "new", stored=path.format(volume))


@pytest.mark.parametrize("is_alive", [True, False])
def test_the_system_disk_is_not_that_of_a_live_node(tmp_path: Path, is_alive: bool) -> None:
    agent = new_node(tmp_path / "new", str(tmp_path))
    agent.core.members.is_ephemeral.return_value = False
    agent.core.members.is_alive.return_value = is_alive
    assert bool(asyncio.run(earlier_runs.earlier_runs(agent, [], (), {}))) != is_alive


def test_a_node_that_has_never_reached_its_cluster_is_not_safe(tmp_path: Path) -> None:
    agent = new_node(tmp_path)
    agent.core.members.has_contact.return_value = False
    agent.core.members.row.return_value = None
    pending = {}
    asyncio.run(earlier_runs.earlier_runs(agent, [], (), pending))
    assert pending


@pytest.mark.parametrize("path", ["top", "a/b/deep"])
def test_a_place_without_a_label_or_a_snapshot_is_found(tmp_path: Path, volume: Path, monkeypatch, path: str) -> None:
    monkeypatch.setattr(earlier_runs, "NOTE_SECONDS", None)
    (volume / path).mkdir(parents=True)
    handler = MagicMock(agent=new_node(tmp_path / "lost"))
    handler.agent.watches.set_place = AsyncMock()
    asyncio.run(safety.SafetyHandler.place(handler, str(volume / path), False, "", "", 0))
    assert runs_found(tmp_path / "new") == {str(volume / path): ""}


def test_a_root_at_the_top_of_a_volume_gets_no_list(tmp_path: Path, volume: Path) -> None:
    (volume / "a/restored").mkdir(parents=True)
    agent = new_node(tmp_path / "lost")
    agent.store.root = volume
    assert "warning" in asyncio.run(earlier_runs.note_place(agent, f"{volume}/a/restored", 0))
    assert not [*volume.rglob(".spore-aside")]


def test_a_mirror_is_found_by_its_state_and_a_fetch_is_not(volume: Path) -> None:
    for name, owner in {"mirrored": "me", "fetched": ""}.items():
        folder = volume / state.root_name() / name
        folder.mkdir(parents=True)
        state.write_entry(str(folder), state.DESTINATION, f"../../{name}")
        state.write_entry(str(folder), state.OWNER, owner)
    assert earlier_runs.earlier_mirrors(()) == [f"{volume}/mirrored"]


def test_a_run_that_cannot_be_listed_gets_a_warning(tmp_path: Path, volume: Path) -> None:
    (volume / "a/b/first").mkdir(parents=True)
    for base in (volume, volume / "a"):
        (base / ".spore-aside").touch()
    assert "may miss it" in place_lists.note_run(volume / "a/b/first", tmp_path / "lost", [])


@pytest.mark.parametrize("home", ["file", "lost"])
def test_a_home_directory_that_keeps_no_record_gets_a_warning(tmp_path: Path, monkeypatch, home: str) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("HOME", str(tmp_path / home))
    assert "may miss it" in place_lists.note_run(tmp_path / "outputs", tmp_path / "lost", [])


def test_a_file_server_gets_no_list_and_is_not_searched(tmp_path: Path, volume: Path) -> None:
    mounts.MOUNTS_FILE.write_text(mounts.MOUNTS_FILE.read_text().replace("- xfs", "- nfs4"))
    recorded(volume / "a/b/first", tmp_path / "elsewhere")
    assert os.listdir(volume) == ["a"]
    assert not runs_found(tmp_path / "new")


def test_the_mounts_of_other_tests_are_not_searched() -> None:
    assert NO_VOLUME.fullmatch("tmpfs /tmp/pytest-of-root/volume")
    assert not NO_VOLUME.fullmatch("fuse /tmp/outputs")


def test_lxcfs_is_not_searched() -> None:
    """With cgroup v2, its `cgroup` directory fails with EIO on a healthy machine (lxc/lxcfs#313)."""
    assert NO_VOLUME.fullmatch("fuse.lxcfs /var/lib/lxcfs")


def test_a_volume_that_fails_is_named(tmp_path: Path, volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(earlier_runs, "listed_on", MagicMock(side_effect=TimeoutError))
    pending = {}
    with pytest.raises(TimeoutError):
        asyncio.run(earlier_runs.earlier_runs(MagicMock(directory=tmp_path), [], (), pending))
    assert f"--ignore '{volume}/*'" in pending[f"{volume}/.spore-aside"]


def test_the_tests_share_no_list_of_nodes() -> None:
    nodes.add_to_list(nodes.NODES, "/installed")
    assert nodes.listed(nodes.NODES) == []
