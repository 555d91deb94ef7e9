"""A pass over the manifest reads each page about once, and its cache is freed afterwards."""

from pathlib import Path
from random import Random

import psutil
import pytest

from protocol.values import Batch, Rows
from storage.manifest import reader_cache
from storage.manifest.manifest import Manifest
from tests.support.disks.manifests import holding, place, record, with_manifest

COUNT = 3_000  # the records alone are three times as large as the usual cache


async def audit(manifest: Manifest) -> None:
    after = b""
    while after is not None:
        page = manifest.stored(after, 1_000)
        digests = [row[0] for row in page.rows]
        manifest.checksums_of(digests)
        after = page.last
    await manifest.queries.unrecorded_places()


def read_bytes() -> int:
    return psutil.Process().io_counters().read_chars


@pytest.mark.costly
@pytest.mark.skipif(not psutil.LINUX, reason="only Linux counts the bytes that a process reads")
def test_an_audit_reads_no_more_than_the_file_has(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(1)
    digests = [random.randbytes(32) for _ in range(COUNT)]
    records = tuple(record(f"game/{number:0150}", number, digest=digest) for number, digest in enumerate(digests))
    places = tuple(place(f"{number}", digest) for number, digest in enumerate(digests))
    monkeypatch.setattr(reader_cache, "PASS_SECONDS", 3600)

    async def fill(manifest: Manifest) -> None:
        await manifest.apply([Batch(Rows(records, tuple(map(holding, digests))), places)])

    async def check(manifest: Manifest) -> None:
        before = read_bytes()
        await audit(manifest)
        assert read_bytes() - before < manifest.path.stat().st_size
        monkeypatch.setattr(reader_cache, "PASS_SECONDS", 0)
        before = read_bytes()
        await audit(manifest)
        assert read_bytes() - before > 2 * manifest.path.stat().st_size

    with_manifest(tmp_path, fill)
    with_manifest(tmp_path, check)
