"""Tests compatibility with SQLite 3.34.1 (RHEL 9), by emulating its behaviour or by searching the source."""

import re
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from protocol.messages import TableRows
from protocol.values import Batch
from storage.manifest.rows import holding_row
from storage.manifest.snapshot_pages import sift
from tests.support.core.cores import holding, rows_of
from tests.support.core.table_readers import manifest_of
from tests.support.paths import ROOT

pytestmark = [pytest.mark.main, pytest.mark.system]


class CutAtZero:
    """Emulates `group_concat` before SQLite 3.37, which truncates values at a zero byte."""

    def __init__(self) -> None:
        self.joined = b""

    def step(self, value: str | bytes, _: str) -> None:
        self.joined += value.encode() if isinstance(value, str) else value

    def finalize(self) -> str:
        return self.joined.partition(b"\0")[0].decode()


def test_every_upsert_names_its_conflict_target() -> None:
    """Before SQLite 3.35, omitting it is a syntax error, and no manifest could be opened."""
    sources = [path for layer in ("storage", "node") for path in (ROOT / layer).rglob("*.py")]
    assert [path.name for path in sources if re.search(r"ON CONFLICT\W+DO UPDATE", path.read_text())] == []


def test_digests_that_contain_zero_bytes_are_read_in_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    known, new = holding("beta", 1), holding("beta", 2)
    with manifest_of(tmp_path, "alpha") as ours, closing(sqlite3.connect(ours.path)) as connection:
        ours.apply([Batch(rows_of(known))])
        connection.create_aggregate("group_concat", 2, CutAtZero)  # type: ignore[arg-type]
        page = TableRows(holdings=[holding_row(known), holding_row(new)])
        assert sift(connection, page)[0].holdings == [holding_row(new)]
