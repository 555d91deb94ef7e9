"""Tests the state in which a scheduled backup ends, with a real core and a target in memory."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from node.backup import scheduler
from node.backup.ssh_copy import Outcome
from node.reader.backups.ssh_index import IndexSummary
from protocol import events as e
from protocol.fleet import ExternalStorage
from protocol.placement.backup import DONE, FAILED
from protocol.values import Holding
from tests.support.components.stream_backups import Memory, records_of
from tests.support.core.cores import NOW, Bench, holding, member, record, store_of

pytestmark = [pytest.mark.main, pytest.mark.system]

FILE = record("npz/set.npz", 1)


@pytest.fixture
def back_up(monkeypatch):
    """Return a function that makes an SSH backup on a node that cannot fetch, and returns its last report."""
    host = Mock(notes=lambda _: IndexSummary(), send=lambda *_: [])
    monkeypatch.setattr(scheduler, "SshBackup", lambda *_: host)
    monkeypatch.setattr(scheduler, "reach", Mock())
    monkeypatch.setattr("node.backup.streams.targets.SshTarget", lambda *_: Memory())

    def run(bench, *listed):
        reports = []

        async def ask(make):
            if isinstance(event := make(0), e.Declare):
                reports.append(dict(event.meta))
            return SimpleNamespace(error="the disk is 91% used and its cap is 90%")

        store = Mock(path_of=lambda _: None, open_stored_or_staged=lambda _: None)
        context = Mock(node="alpha", core=bench.core, blobstore=store, ask=ask, now_ms=lambda: NOW, flushed_streams=())
        monkeypatch.setattr(scheduler, "Buckets", Mock())
        monkeypatch.setattr(scheduler.BackupScheduler, "_records", AsyncMock(return_value=listed))
        asyncio.run(scheduler.BackupScheduler(context)._run(ExternalStorage("127.0.0.1", "/backup", "* * * * *"), 60))
        return reports[-1]["state"], reports[-1]["left"]

    return run


def test_a_backup_without_the_file_of_a_peer_fails(back_up):
    assert back_up(Bench().boot().connect("beta").has(FILE, holding("beta", 1)), FILE) == (FAILED, 1)


@pytest.mark.parametrize("rows", [(), (holding("beta", 1), record(FILE.name, 2, at_ms=NOW + 1))])
def test_a_version_that_is_lost_or_was_replaced_meanwhile_is_only_counted(back_up, rows):
    assert back_up(Bench().boot().connect("beta").has(FILE, *rows), FILE) == (DONE, 1)


@pytest.mark.parametrize("is_up", [True, False])
def test_a_backup_without_the_snapshot_of_a_peer_fails(back_up, is_up):
    records = records_of(3, 2)
    bench = Bench().has(member("beta"), *records)
    bench.has(*(Holding("beta", store_of("beta"), each.digest, 1) for each in records)).boot()
    if is_up:
        bench.connect("beta")
    assert bench.core.streams.is_reachable(records[0].digest) == is_up
    assert back_up(bench) == (FAILED, 1)


@pytest.mark.parametrize("is_part_lost", [False, True])
def test_a_bucket_backup_does_not_fail_for_a_snapshot_with_a_lost_part(monkeypatch, is_part_lost):
    records = records_of(3, 2)
    held = records[-1:] if is_part_lost else records
    bench = Bench().has(member("beta"), *records)
    bench.has(*(Holding("beta", store_of("beta"), each.digest, 1) for each in held)).boot().connect("beta")

    async def pages():
        yield records

    uploads = Mock(pages=pages, files=0, size_bytes=0, trouble="")
    uploads.streams.store_plain_file = AsyncMock(return_value="")
    monkeypatch.setattr(scheduler, "Buckets", Mock())
    monkeypatch.setattr(scheduler, "bring", AsyncMock(return_value=[Mock(record=each, url="") for each in records]))
    outcome = Outcome()
    asyncio.run(scheduler.BackupScheduler(Mock(core=bench.core))._copy_to_bucket(uploads, outcome))
    assert outcome.left == len(records)
    assert bool(outcome.failed) != is_part_lost
