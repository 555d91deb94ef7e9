"""A destination's state stays outside its tree, whatever happens to the destination, and a job keeps its files."""

import errno
import math
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest

from node.cli.views.mirror import finish
from node.commands.workflows.mirror_output import remarks
from node.copying.mirror import destination
from node.copying.mirror.endpoint.access import STATE, WRITE, Access, login_access
from node.copying.mirror.endpoint.channel import ChannelBrokenError, EndpointError
from node.copying.mirror.endpoint.commit import OPEN_THERE
from node.copying.mirror.endpoint.destination import Destination
from node.copying.mirror.endpoint.fetched import FETCHED
from node.copying.mirror.endpoint.receiver import APPENDED_THERE, Receiver
from node.copying.mirror.endpoint.state import beside
from node.copying.mirror.endpoint.tree import Tree
from node.copying.mirror.endpoint.unknown_paths import UNKNOWN_ORIGIN
from node.copying.mirror.ignore_rules import Rules
from node.copying.mirror.outputs import outputs
from tests.support.components.mirrors import everything, far_end, mirrored, read, state_of, write
from tests.support.disks.loop_disks import MIB, small_disk

LARGE = Random(1).randbytes(4 * MIB)


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(destination, "RETRY_SECONDS", 0)
    monkeypatch.setenv("HOME", str(write(tmp_path, {"home": None}) / "home"))
    return write(tmp_path / "here", {"a": b"one", "lib/b": b"two"})


@pytest.fixture
def there(here: Path) -> Path:
    mirrored(here, here.parent / "home/there")
    return here.parent / "home/there"


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Path]:
    with small_disk(tmp_path / "volume", 128) as mounted:
        yield mounted


def fetch(path: Path | str, into: Path, access: Access | None = None) -> None:
    with far_end(access) as channel:
        shape = channel.open({"do": "send", "path": str(path)})
        Receiver(channel, Destination(shape | {"path": f"{into}/", "who": "far"}, login_access())).serve()


def cut_after(size_bytes: int) -> Callable[[int], int]:
    sent = []

    def pace(count: int) -> int:
        sent.append(count)
        if sum(sent) > size_bytes:
            raise ChannelBrokenError("cut")
        return count

    return pace


def assert_continues(here: Path, there: Path) -> None:
    """Only a receiver that still has its index deletes a file, and replaces one without keeping it."""
    (write(here, {"a": b"second"}) / "lib/b").unlink()
    assert mirrored(here, there).outcome[1:] == ({}, {})
    assert everything(there) == everything(here)


def to_old_layout(path: Path) -> None:
    state = state_of(path)
    for name in ("identity", "destination"):
        (state / name).unlink()
    shutil.move(state, path / STATE if path.is_dir() else beside(str(path)))


@pytest.mark.costly
def test_the_state_of_an_older_release_moves_out_with_its_kept_files(here: Path, there: Path) -> None:
    fetch(here / "lib", there)
    mirrored(write(here, {"large": LARGE}), there)
    for each in (there, there / "lib"):
        to_old_layout(each)
    before = everything(write(there / STATE, {"found-1/x": b"only copy"}).parent)
    assert mirrored(here, there, dry=True).outcome.changes == {}
    assert everything(there) == before
    assert mirrored(here, there).facts()["bytes"] < 3_000
    assert_continues(here, there)
    write(there / STATE, {"found-1/x": b"after a downgrade"})
    mirrored(here, there)
    assert everything(there) == everything(here)
    assert {Path(path).read_bytes() for path in outputs(str(there), (), math.inf)} == {
        b"only copy",
        b"after a downgrade",
    }


def test_nested_destinations_leave_nothing_in_the_outer_tree(here: Path, there: Path) -> None:
    mirrored(here / "a", there / "single")
    to_old_layout(there / "single")
    for content in (b"2", b"three"):
        write(here, {"a": content, "lib/b": content})
        assert mirrored(here / "a", there / "single").outcome[1:] == ({}, {})
        mirrored(here / "lib", there / "whole", whole=True)
    assert everything(there).keys() == {"a", "lib", "lib/b", "single", "whole", "whole/b"}
    assert list(outputs(str(there), (), math.inf)) == []


def test_a_moved_destination_keeps_its_index(here: Path, there: Path) -> None:
    assert_continues(here, there.rename(there.with_name("moved")))


@pytest.mark.parametrize("is_recreated", [False, True])
def test_a_deleted_destination_has_no_owner(here: Path, there: Path, is_recreated: bool) -> None:
    shutil.rmtree(there)
    write(there, {"mine": b"1"} if is_recreated else {})
    assert [mirrored(here / "lib", there, dry=dry).state for dry in (True, False)] == ["equal"] * 2


def test_the_index_of_a_deleted_destination_deletes_nothing_in_its_successor(here: Path, there: Path) -> None:
    shutil.rmtree(there)
    write(there, {"a": b"one"})
    (here / "a").unlink()
    mirrored(here, there)
    assert read(there) == {"a": b"one", "lib/b": b"two"}


def test_a_destination_with_a_new_inode_and_untouched_files_keeps_its_index(here: Path, there: Path) -> None:
    write(state_of(there), {"identity": b"1-2"})
    assert_continues(here, there)


def test_a_login_with_another_home_sees_the_owner(here: Path, there: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(here.parent))
    assert "--take-over" in mirrored(here / "lib", there).why


def test_kept_files_can_be_fetched_by_those_who_may_read_the_destination(here: Path, there: Path) -> None:
    kept = mirrored(write(here, {"a": b"near"}), write(there, {"a": b"far"})).outcome.kept["a"]
    access = Access(str(there), {str(there): WRITE}, "me@laptop")
    for number, path in enumerate([kept, f"{STATE}/{Path(kept).parent.name}/"]):
        fetch(path, here / str(number), access)
        assert everything(here / str(number)) == {"a": b"far"}
    elsewhere = access._replace(rights={str(here): WRITE})
    for path, who in [(kept, access._replace(guest=True)), (kept, elsewhere), (state_of(there) / "ledger", access)]:
        with pytest.raises(EndpointError):
            fetch(path, here, who)


def test_a_refused_rename_becomes_a_copy(here: Path, there: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Directories with different project quotas refuse renames within one mount."""
    rename = os.rename

    def within_one_directory(old: str, new: str, src_dir_fd: int, dst_dir_fd: int) -> None:
        if src_dir_fd != dst_dir_fd:
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        rename(old, new, src_dir_fd=src_dir_fd, dst_dir_fd=dst_dir_fd)

    monkeypatch.setattr(os, "rename", within_one_directory)
    assert_continues(write(here, {"link": "a"}), there)


@pytest.mark.main
@pytest.mark.root
def test_files_get_the_group_of_a_shared_directory(here: Path, there: Path) -> None:
    os.chown(there, -1, 54_321)
    there.chmod(0o2775)
    mirrored(write(here, {"new": b"1"}), there)
    assert (there / "new").stat().st_gid == 54_321


@pytest.mark.main
@pytest.mark.root
def test_a_volume_takes_its_state_to_another_machine_and_mount_point(here: Path, volume: Path) -> None:
    mirrored(here, volume / "projects/p")
    assert os.listdir(volume / "projects") == ["p"]
    shutil.rmtree(Path.home())
    other = write(here.parent, {"other": None, "home": None}) / "other"
    subprocess.run(["mount", "--bind", volume, other], check=True)
    try:
        assert_continues(here, other / "projects/p")
    finally:
        subprocess.run(["umount", "--lazy", other], check=True)


@pytest.mark.main
@pytest.mark.root
def test_a_mount_point_resumes_without_the_home_directory_and_ends_clean(here: Path, volume: Path) -> None:
    mirrored(write(here, {"large.pt": LARGE}), volume, pace=cut_after(3.5 * MIB))
    assert all(path.is_file() and path.match(f".*{STATE}") for path in volume.iterdir())
    shutil.rmtree(Path.home() / ".local")
    assert mirrored(here, volume).facts()["bytes"] < 1.1 * MIB
    assert_continues(here, volume)


def unknown_in(sync) -> list[str]:
    return sorted(each["path"] for each in sync.facts()["warnings"] if each["why"] == UNKNOWN_ORIGIN)


@pytest.mark.main
@pytest.mark.root
@pytest.mark.parametrize("has_attributes", [True, False])
def test_a_mount_point_that_lost_its_index_names_the_paths_that_may_be_stale(
    here: Path, volume: Path, has_attributes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_attributes:
        monkeypatch.delattr(os, "setxattr")
    first = mirrored(write(here, {"old/c": b"3"}), write(volume, {"lost+found": None})).facts()
    assert first["state"] == "equal"
    assert "on another disk" in next(remarks(first))
    shutil.rmtree(Path.home() / ".local")
    shutil.rmtree(here / "old")
    (here / "lib/b").unlink()
    assert unknown_in(mirrored(here, volume, delete=False)) == []
    write(volume, {"later output": b"1"})
    for _ in range(2):
        sync = mirrored(here, volume)
        assert sync.facts()["state"] == "behind"
        assert unknown_in(sync) == ["lib/b", "old"]
    (volume / "lib/b").unlink()
    rules = Rules(str(here), ["old/"])
    tree = Tree(str(here), rules.skips)
    tree.entering = rules.enter
    assert unknown_in(mirrored(tree, volume)) == []
    assert read(volume)["old/c"] == b"3"


@pytest.mark.parametrize("command", ["rm -r ./*", "rm ledger", ": > ledger"])
def test_a_mirror_is_not_equal_beside_a_stale_file(here: Path, there: Path, command: str, capsys) -> None:
    subprocess.run(["sh", "-c", command], cwd=state_of(there), check=True)
    (here / "lib/b").unlink()
    for _ in range(2):
        finish([mirrored(here, there).facts()], dry=False, as_json=False)
        assert "  behind: " in capsys.readouterr().out
    (there / "lib/b").unlink()
    assert mirrored(here, there).facts()["state"] == "equal"


def test_a_lost_index_is_noticed_by_a_dry_run_and_after_a_send(here: Path, there: Path) -> None:
    shutil.rmtree(state_of(there))
    (here / "lib/b").unlink()
    assert unknown_in(mirrored(here, there, dry=True)) == ["lib/b"]
    mirrored(here, there, mirror=False, delete=False)
    assert unknown_in(mirrored(here, there)) == ["lib/b"]


@pytest.mark.main
@pytest.mark.root
def test_a_destination_that_is_moved_deeper_takes_its_state_to_the_volume(here: Path, volume: Path) -> None:
    assert "two levels below" in next(remarks(mirrored(here, volume / "cat").facts()))
    os.renames(volume / "cat", volume / "data/cat")
    assert mirrored(here, volume / "data/cat").facts()["warnings"] == []
    assert os.listdir(volume / "data") == ["cat"]
    shutil.rmtree(Path.home() / ".local")
    assert_continues(here, volume / "data/cat")


@pytest.mark.main
@pytest.mark.root
def test_a_volume_that_becomes_a_destination_loses_its_state_root(here: Path, volume: Path) -> None:
    mirrored(here, volume / "p/q")
    mirrored(here / "lib", volume)
    assert_continues(here, volume / "p/q")
    assert sorted(os.listdir(volume)) == ["b", "p"]


@pytest.mark.main
@pytest.mark.root
def test_a_nested_mount_stages_its_own_files_within_its_own_space(here: Path, there: Path) -> None:
    with small_disk(there / "data", 66):  # 64 MiB must stay free
        write(there, {"data/x/result": b"theirs", "data/y": b"edited"})
        outcome = mirrored(write(here, {"data/x": b"1", "data/y": b"2", "data/z": LARGE, "z": LARGE}), there).outcome
        assert list(outcome.left) == ["data/z"]
        (here / "data/z").unlink()
        assert everything(there) == everything(here)
        assert read((there / outcome.kept["data/y"]).parent) == {"x/result": b"theirs", "y": b"edited"}


@pytest.mark.main
@pytest.mark.root
def test_a_replaced_file_that_fits_nowhere_else_stays_and_is_named(here: Path, volume: Path) -> None:
    with small_disk(Path.home() / ".local", 1):
        facts = mirrored(here, write(volume, {"a": LARGE})).facts()
        assert read(volume) == read(here) | {facts["conflicts"][0]["kept"]: LARGE}
        assert "could not be moved" in next(remarks(facts))


@pytest.mark.parametrize("path", ["a", "lib/b"])
def test_a_file_is_not_replaced_while_it_is_open_for_writing(here: Path, there: Path, path: str) -> None:
    shutil.rmtree(here / "lib")
    with (there / path).open("ab") as log:
        left = mirrored(write(here, {"a": b"near", "lib": "a"}), there).outcome.left
        assert left == {path.partition("/")[0]: OPEN_THERE}
        assert os.path.samestat(os.fstat(log.fileno()), (there / path).stat())
    mirrored(here, there)
    assert everything(there) == everything(here)


@pytest.mark.parametrize("copied_at", [0, 2**32], ids=["rsync", "scp"])
def test_an_earlier_state_of_a_log_does_not_replace_it(here: Path, there: Path, copied_at: int) -> None:
    os.utime(write(here, {"log": b"1\n"}) / "log", (copied_at, copied_at))
    assert mirrored(here, write(there, {"log": b"1\n2\n"})).outcome.left == {"log": APPENDED_THERE}
    assert read(there)["log"] == b"1\n2\n"


@pytest.mark.costly
def test_a_skipped_log_neither_causes_a_swap_nor_prevents_one(here: Path, there: Path) -> None:
    write(here, {"log": LARGE})
    before = write(there, {"log": LARGE + b"more"}).stat()
    assert mirrored(here, there, whole=True).outcome.left == {"log": APPENDED_THERE}
    assert os.path.samestat(before, there.stat())
    mirrored(write(here, {"a": b"one more"}), there, whole=True)
    assert read(there) == read(here) | {"log": LARGE + b"more"}


@pytest.mark.costly
@pytest.mark.parametrize(("path", "into"), [("out", ""), ("out/last.pt", "out")])
def test_a_fetched_file_replaces_a_jobs_only_after_an_edit(here: Path, there: Path, path: str, into: str) -> None:
    fetch(write(there, {"out/last.pt": b"step 1"}) / path, here / into)
    assert mirrored(here, write(there, {"out/last.pt": b"step 2"})).outcome.left == {"out/last.pt": FETCHED}
    assert read(there)["out/last.pt"] == b"step 2"
    fetch(there / path, here / into)
    assert mirrored(here, there).facts()["state"] == "equal"
    mirrored(write(here, {"out/last.pt": b"repaired"}), write(there, {"out/last.pt": b"step 3"}))
    assert everything(there) == everything(here)


@pytest.mark.main
@pytest.mark.root
@pytest.mark.parametrize("has_home", [True, False])
def test_a_destination_needs_no_writable_parent(has_home: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with TemporaryDirectory() as top, small_disk(Path(top, "disk"), 128) as disk:
        here = write(Path(top), {"here/a": b"one", "home": None, "disk/there": None}) / "here"
        monkeypatch.setenv("HOME", f"{top}/home" if has_home else "/nonexistent")
        for closed, own in ((Path(top), "home"), (disk, "there")):
            closed.chmod(0o755)
            os.chown(closed / own, 54_321, -1)
        os.seteuid(54_321)
        try:
            assert mirrored(here, disk / "there").facts()["state"] == "equal"
        finally:
            os.seteuid(0)
        assert set(os.listdir(disk / "there")) == ({"a"} if has_home else {"a", STATE})


def test_a_destination_that_cannot_be_listed_gets_a_warning(here: Path, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / ".local/state/spore/destinations").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert "may miss it" in next(remarks(mirrored(here, tmp_path / "copy").facts()))


@pytest.mark.main
@pytest.mark.root
def test_the_top_of_a_volume_has_only_the_copied_directories(here: Path, volume: Path) -> None:
    mirrored(here, volume / "cat")
    mirrored(here / "lib", volume / "dog", mirror=False)
    mirrored(here / "a", volume / "labels")
    assert_continues(here, volume / "cat")
    assert set(os.listdir(volume)) - {"lost+found"} == {"cat", "dog", "labels"}


@pytest.mark.root
def test_a_state_beside_its_destination_stays_on_the_volume(here: Path, volume: Path) -> None:
    """Release 0.8.0 put it there, as this one does for a user who does not own the home directory."""
    os.chown(Path.home(), 54_321, -1)
    mirrored(here, volume / "cat")
    os.chown(Path.home(), os.geteuid(), -1)
    state = state_of(volume / "cat")
    assert state.parent.parent == volume
    assert_continues(here, volume / "cat")
    assert state_of(volume / "cat") == state
