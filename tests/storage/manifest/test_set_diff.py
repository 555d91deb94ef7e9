"""Tests the cost of finding manifest rows by fingerprint."""

import asyncio
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from unittest.mock import Mock

import pytest

from protocol.sketch.fingerprints import cluster_key, record_fingerprint
from protocol.values import NO_DIGEST, Batch, Record, Rows
from storage.manifest import set_diff
from storage.manifest.manifest import Manifest
from storage.manifest.rows import Row
from storage.manifest.set_diff import SEARCHED_AT_ONCE, SetDiff
from tests.support.disks.manifests import of, record, with_manifest

pytestmark = pytest.mark.costly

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


def test_a_search_for_a_new_or_a_dropped_control_record_reads_no_old_ones(tmp_path, monkeypatch) -> None:
    records = [Record(f"spore/runs/watch/{number}", 1, "a", NO_DIGEST, NO_DIGEST, 0) for number in range(1_000)]
    parse = Mock(wraps=set_diff.record_of)
    monkeypatch.setattr(set_diff, "record_of", parse)

    async def search() -> None:
        manifest = await Manifest.open(tmp_path / "manifest.db", cluster="test", node="a")

        async def found(*wanted: Record) -> list[Record]:
            pages = manifest.set_diff.rows_of(record_fingerprint(cluster_key("test"), each) for each in wanted)
            return [record async for rows in pages for record in rows.records]

        try:
            await manifest.apply([Batch(Rows(tuple(records[:-1])))])
            await manifest.apply([Batch(Rows((records[-1],)), forget_records=(records[0].key,))])
            assert await found(records[0], records[-1]) == [records[-1]]
            assert parse.call_count <= 50
            await manifest.apply([Batch(Rows((records[0],)))])
            assert await found(records[0]) == [records[0]]
            assert set(await found(*records)) == set(records)
        finally:
            await manifest.close()

    asyncio.run(search())


def test_searches_of_many_lengths_share_a_few_prepared_statements() -> None:
    statements = set()

    async def read(statement: str, _parameters: Sequence[object]) -> list[Row]:
        if "wanted" in statement:
            statements.add(statement)
        return []

    async def body() -> None:
        differences = SetDiff(read, cluster_key("test"), lambda: 0)
        for count in range(1, 65):
            fingerprints = [int.from_bytes(sha256(bytes([number])).digest()[:8]) for number in range(count)]
            assert [rows async for rows in differences.rows_of(fingerprints)] == []

    asyncio.run(body())
    assert len(statements) == 2 * 7  # records and holdings, for each power of two
