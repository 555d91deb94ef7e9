"""An agent whose manifest cannot be read: it ends when that lasts, whether or not anybody makes it read."""

import asyncio
import sqlite3
import time
from pathlib import Path

from node.runtime.manifest_health import PATIENCE_SECONDS, Unreadable
from protocol.effects import Report
from storage.manifest.manifest import Manifest


def doubted(folder: Path) -> Unreadable:
    """A disk that failed once, longer ago than anybody is patient, and has failed since until just now."""
    reports: list[Report] = []
    disk = Unreadable(folder, reports.append)
    disk.failed(sqlite3.OperationalError("disk I/O error"), time.monotonic())
    disk.since -= PATIENCE_SECONDS
    disk.last -= 1
    assert [report.event for report in reports] == ["disk_failed"]
    assert not disk.too_long()
    return disk


def test_a_disk_that_failed_once_is_looked_at_until_it_has_failed_for_too_long(tmp_path: Path) -> None:
    disk = doubted(tmp_path)
    asyncio.run(disk.look())
    assert disk.too_long()


def test_a_disk_that_works_again_is_left_in_peace(tmp_path: Path) -> None:
    async def story() -> None:
        manifest = await Manifest.open(tmp_path / "manifest.db", cluster="test", node="a")
        disk = doubted(tmp_path)
        await disk.look()
        assert not disk.too_long()
        await manifest.close()

    asyncio.run(story())


def test_a_disk_that_takes_no_writes_is_read_on_purpose(tmp_path: Path) -> None:
    reports: list[Report] = []
    disk = Unreadable(tmp_path, reports.append)
    asyncio.run(disk.look())
    assert reports == []
    asyncio.run(disk.look(writes=False))
    assert [report.event for report in reports] == ["disk_failed"]
