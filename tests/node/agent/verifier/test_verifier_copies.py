"""The verifier counts only what a holder's disk, the root or a bucket shows now."""

import asyncio
import math
import os
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.verifier import backups, holding, root
from node.agent.verifier.copies import CopyCheck
from node.backup.buckets import UploadResult
from node.backup.uploads import Uploads
from node.objectstore.backup_keys import Keys
from node.objectstore.values import Info
from protocol.composites import Position, part_name
from protocol.effects import CheckHeld
from protocol.errors import Code, Reason
from protocol.verdict import Shortfall
from tests.support.disks.blobstores import Bench, record_of

WHY = Reason(Code.TIMEOUT, "no answer")
FILE = record_of(b"file", hlc=2)
PART = record_of(b"part", part_name("watch/run", Position("0" * 16, 0)))


def context_of(bench):
    context = Mock(store=bench.store, blobstore=bench.blobstore, in_thread=asyncio.to_thread)
    context.store_monitor.unless_hanging = lambda check, default: check()
    context.ingestor.live.is_replica.return_value = False
    context.manifest.thread_catalog.placed_in.return_value = set()
    return context


@pytest.mark.parametrize("fault", ["", "changed", "deleted", "store before", "store after"])
def test_a_holder_confirms_only_an_unchanged_file_in_a_working_store(tmp_path, fault):
    bench = Bench(tmp_path)
    [(record, place)] = bench.publish(bench.arrive(b"weights"), None).done
    bench.manifest.inline[record.digest] = b"weights"  # a WAL entry does not count
    context = context_of(bench)
    row = (place.digest, place.path, place.inode, place.size, place.mtime_ns)
    context.manifest.thread_catalog.stats_of.return_value = [row]
    context.probe_store = AsyncMock(return_value=fault == "store before")
    context.store_trouble.return_value = fault == "store after"
    if fault == "changed":
        bench.write(place.path, b"other")
    if fault == "deleted":
        (bench.root / place.path).unlink()
    asyncio.run(holding.check_held(context, CheckHeld("peer", (record.digest,), (record.digest,))))
    assert context.post.call_args.args[0].held == (() if fault else (record.digest,))


def test_content_without_a_location_is_found(tmp_path):
    bench = Bench(tmp_path)
    bench.publish(bench.arrive(b"private"), None)
    bench.publish(bench.arrive(b"replica"), "peers/a/known")
    unknown = {bench.store.private_path(FILE.digest), "peers/a/unknown"}
    for path in unknown:
        bench.write(path, b"file")
    assert root.unknown_content(context_of(bench)) == unknown


def test_a_file_that_was_rewritten_within_a_coarse_tick_is_found(tmp_path, monkeypatch):
    monkeypatch.setattr(root, "tick_of", lambda time_ns: root.COARSE_TICK_NS)
    bench = Bench(tmp_path)
    context = context_of(bench)
    context.manifest.thread_catalog.sharers.return_value = [FILE]
    future = (4 * 10**9, 4 * 10**9)  # the tick does not end during the test
    os.utime(bench.write("best.pth", b"file"), future)
    bench.manifest.places["best.pth"] = bench.blobstore.accept_file("best.pth").place
    compared = set()
    assert root.rewritten_files(context, compared) == []
    os.utime(bench.write("best.pth", b"next"), future)
    assert root.rewritten_files(context, compared) == ["best.pth"]


class Buckets:
    """One bucket, which is believed to have everything. It fails requests for `lost`, and lacks `absent`."""

    def __init__(self, lost=(), absent=(), refuses=False):
        self.uploads = Mock(cache_invalidations=0, storage=Mock(url="bucket"))
        self.uploads.availability = Mock(refuses=refuses, was_refused=False)
        self.uploads.is_newest = lambda record: record != PART
        self.each = {"bucket": self.uploads}
        self.lost = lost
        self.absent = absent

    def having(self, record):
        return [] if record in self.absent else ["bucket"]

    async def bring(self, wanted, until, patient):
        return [UploadResult(each, "bucket", "" if each in self.lost else "url", WHY) for each in wanted[self.uploads]]


@pytest.mark.parametrize(
    ("faults", "confirmed"),
    [
        ({}, [FILE, PART]),
        ({"lost": [FILE]}, []),
        ({"lost": [PART]}, []),
        ({"lost": [FILE, PART], "refuses": True}, []),
        ({"absent": [FILE]}, [PART]),
    ],
)
def test_a_bucket_must_confirm_the_newest_files_and_every_part(faults, confirmed):
    backup = asyncio.run(backups.back_up(Buckets(**faults), [Shortfall(FILE, WHY), Shortfall(PART, WHY)], math.inf))
    assert backup.confirmed == {record.key for record in confirmed}


@pytest.mark.parametrize(
    ("hurried", "lost", "requests"), [(False, [], 4), (False, [0], 4), (False, [50], 5), (True, [], 4), (True, [0], 4)]
)
def test_a_bucket_confirms_many_files_with_few_requests(monkeypatch, hurried, lost, requests):
    monkeypatch.setattr(backups, "SAMPLE_MAX", 4)
    files = [replace(FILE, name=f"file/{number}", hlc=FILE.hlc + number) for number in range(100)]
    buckets = Buckets(lost=[files[number] for number in lost])
    buckets.bring = AsyncMock(wraps=buckets.bring)
    copy = Mock(keys=Keys("top"))
    stored = [each for each in files if each not in buckets.lost]
    copy.bucket.objects.return_value = [Info(f"top/{each.name}", each.size, "etag") for each in stored]
    sending = Mock(open=AsyncMock(return_value=copy), run=asyncio.to_thread)
    buckets.uploads.configure_mock(trouble="", sending=sending, path_of=lambda record: record.name)
    buckets.uploads.cache.etag.return_value = "etag"
    buckets.uploads.unlisted = partial(Uploads.unlisted, buckets.uploads)
    backup = asyncio.run(backups.back_up(buckets, [Shortfall(each, WHY) for each in files], math.inf, hurried))
    assert len(backup.confirmed) == (0 if lost else len(files))
    assert len(buckets.bring.call_args.args[0][buckets.uploads]) == requests
    assert [call.args for call in copy.bucket.objects.call_args_list] == ([] if hurried else [("top/file/",)])


def test_an_audit_without_a_report_is_incomplete():
    check = CopyCheck(Mock(now_ms=lambda: 0, ask=AsyncMock(return_value=Mock(audit=None))), Mock(drain=True))
    asyncio.run(check.audit(0))
    assert not check.evidence.copies.complete
