"""The system and soak tests refuse to start on a nearly full disk."""

from types import SimpleNamespace

import pytest

from storage.blobstore.disk_space import DiskUsage
from tests import conftest
from tests.support.disks import temp_disk

GIB = 1 << 30


def with_disk(monkeypatch, used_gib, free_gib):
    monkeypatch.setattr(temp_disk, "disk_usage", lambda *_: DiskUsage(used_gib * GIB, free_gib * GIB))


@pytest.mark.parametrize(("used_gib", "free_gib"), [(0, 3), (94, 6), (967, 33)])
def test_a_disk_with_room_below_the_cap_is_accepted(monkeypatch, used_gib, free_gib):
    with_disk(monkeypatch, used_gib, free_gib)
    assert temp_disk.shortage() == ""


@pytest.mark.parametrize(("used_gib", "free_gib", "missing_gib"), [(0, 1, 2), (96, 4, 1), (980, 20, 12)])
def test_the_message_says_how_much_to_free(monkeypatch, used_gib, free_gib, missing_gib):
    with_disk(monkeypatch, used_gib, free_gib)
    assert f"free {missing_gib} GiB, or set TMPDIR" in temp_disk.shortage()


def session_with(tier, markexpr):
    return SimpleNamespace(config=SimpleNamespace(option=SimpleNamespace(tier=tier, markexpr=markexpr)))


@pytest.mark.parametrize(("tier", "markexpr"), [("system", ""), (None, "soak"), (None, "soak and root")])
def test_system_and_soak_tests_refuse_to_start_and_the_quick_tier_runs(monkeypatch, tier, markexpr):
    with_disk(monkeypatch, 98, 2)
    conftest.pytest_sessionstart(session_with("quick", "not soak"))
    with pytest.raises(pytest.UsageError, match=r"is 98\.0% full"):
        conftest.pytest_sessionstart(session_with(tier, markexpr))


def test_only_a_failed_run_names_the_full_disk(monkeypatch):
    with_disk(monkeypatch, 98, 2)
    said = []
    reporter = SimpleNamespace(write_line=lambda line, **_: said.append(line))
    conftest.pytest_terminal_summary(reporter, pytest.ExitCode.OK)
    assert said == []
    conftest.pytest_terminal_summary(reporter, pytest.ExitCode.TESTS_FAILED)
    assert ["is 98.0% full" in line for line in said] == [True]
