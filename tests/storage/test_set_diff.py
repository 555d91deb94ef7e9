"""Tests the cost of finding manifest rows by fingerprint."""

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from hashlib import sha256
from pathlib import Path

from protocol.sketch.fingerprints import cluster_key, record_fingerprint
from storage.manifest.manifest import Manifest
from storage.manifest.rows import Row
from storage.manifest.set_diff import SEARCHED_AT_ONCE, SetDiff
from tests.support.manifests import of, record, with_manifest

STEPS_PER_ROW_MAX = 200  # instructions of SQLite's virtual machine; a scan of the table for each row takes thousands


def test_finding_many_records_does_not_scan_the_table_for_each(tmp_path: Path) -> None:
    records = [record(f"model/{number}", digest=sha256(b"%d" % number).digest()) for number in range(SEARCHED_AT_ONCE)]
    key, hundreds = cluster_key("c"), list[None]()

    async def body(manifest: Manifest) -> None:
        await manifest.apply([of(*records)])
        with closing(sqlite3.connect(tmp_path / "manifest.db")) as connection:
            connection.set_progress_handler(lambda: hundreds.append(None), 100)

            async def read(statement: str, parameters: Sequence[object]) -> list[Row]:
                return connection.execute(statement, parameters).fetchall()

            pages = SetDiff(read, key, lambda: len(records)).rows_of(record_fingerprint(key, each) for each in records)
            assert {each async for page in pages for each in page.records} == set(records)

    with_manifest(tmp_path, body)
    assert 0 < 100 * len(hundreds) < STEPS_PER_ROW_MAX * len(records)
