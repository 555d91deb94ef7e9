"""Snapshot sync with concurrent commits, a full disk, or a row that SQLite rejects."""

from dataclasses import replace
from pathlib import Path

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.gossip.snapshot_sync import PAUSE_MS
from storage.manifest.rows import holding_row, record_row
from tests.support.core.cores import Bench, holding, only, record, sent
from tests.support.core.table_readers import bench_on, manifest_of, meets


def holdings_page(*numbers: int, node: str = "beta") -> m.TablePage:
    return m.TablePage(m.BEFORE_HOLDINGS, list(zip(*(holding_row(holding(node, n)) for n in numbers), strict=True)))


@pytest.mark.parametrize("withdrawn", [False, True])
def test_a_holding_retracted_while_its_page_was_waiting_is_no_receipt(tmp_path: Path, withdrawn: bool) -> None:
    with manifest_of(tmp_path, "alpha") as ours:
        alpha = bench_on(ours).boot().connect("gamma", "delta")
        made = alpha.accepted("npz/a", 1)
        alpha.has_already("gamma", made)
        alpha.has_already("delta", made)
        alpha.told("delta", holding("delta", 1))
        meets(alpha)
        (take,) = only(alpha.hears("beta", holdings_page(1, node="gamma")), f.TakeRows)
        ((new, known),) = ours.run(ours.take([take.rows]))
        if withdrawn:
            alpha.told("gamma", holding("gamma", 1, holding("gamma", 1).seq + 1, present=False))
        alpha.done(e.RowsTaken(new, known))
        assert (made.key in alpha.core.backlog.open) == withdrawn


def test_after_a_full_disk_the_same_peer_is_asked_again_and_no_sketch_is_sent() -> None:
    """A peer that gets the sketch twice sends all its fingerprints, and then the rows arrive one by one."""
    alpha = Bench().boot()
    meets(alpha)
    alpha.hears("beta", holdings_page(1))
    alpha.handle(e.RowsTaken(m.TableRows(), m.TableRows(), "the disk is full"))
    paused = [effect for _ in range(PAUSE_MS // 1_000 - 1) for effect in alpha.tick()]
    assert sent(paused, m.CellsMessage) == sent(paused, m.TableWanted) == []
    assert not alpha.core.anti_entropy.is_receiving_backlog()  # sweeps continue, since they may free space
    assert sent(alpha.tick(), m.TableWanted) == [("beta", m.TableWanted(m.BEFORE_HOLDINGS, 0))]


def test_a_page_with_a_row_that_sqlite_rejects_falls_back_to_row_by_row_commits(tmp_path: Path) -> None:
    sound = record("npz/a", 1)
    pages = [m.TableRows([record_row(each)]) for each in (sound, replace(record("npz/b", 2), size=-1))]
    with manifest_of(tmp_path, "alpha") as ours:
        empty = ours.sketch().copy()
        assert ours.run(ours.take(pages)) == [(m.TableRows(), page) for page in pages]
        assert (ours.table("records"), ours.sketch()) == ([], empty)
