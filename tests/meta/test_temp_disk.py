"""The system tests refuse to start on a nearly full disk."""

import shutil

import pytest

from tests import conftest
from tests.support import temp_disk

GIB = 1 << 30


def with_disk(monkeypatch, used_gib, free_gib):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (2_000 * GIB, used_gib * GIB, free_gib * GIB))


@pytest.mark.parametrize(("used_gib", "free_gib"), [(0, 3), (94, 6), (967, 33)])
def test_a_disk_with_room_below_the_cap_is_accepted(monkeypatch, used_gib, free_gib):
    with_disk(monkeypatch, used_gib, free_gib)
    assert temp_disk.shortage() == ""


@pytest.mark.parametrize(("used_gib", "free_gib", "missing_gib"), [(0, 1, 2), (96, 4, 1), (980, 20, 12)])
def test_the_message_says_how_much_to_free(monkeypatch, used_gib, free_gib, missing_gib):
    with_disk(monkeypatch, used_gib, free_gib)
    assert f"free {missing_gib} GiB, or set TMPDIR" in temp_disk.shortage()


def test_the_system_tier_refuses_to_start_and_the_quick_tier_runs(monkeypatch, request):
    with_disk(monkeypatch, 98, 2)
    monkeypatch.setattr(request.config.option, "tier", "quick")
    conftest.pytest_sessionstart(request.session)
    monkeypatch.setattr(request.config.option, "tier", "system")
    with pytest.raises(pytest.UsageError, match=r"is 98\.0% full"):
        conftest.pytest_sessionstart(request.session)
