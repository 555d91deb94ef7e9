"""Holds in a backup: no node deletes a held snapshot, and a hold that comes too late is not called safe."""

import random
from collections.abc import Sequence
from dataclasses import replace

import pytest

from node.backup.streams.archive import StreamArchive
from node.reader.backups.layout import CONTROL, CONTROLS, Snapshot, decode_control, encode_control, short_hash
from protocol.errors import Code
from protocol.holds import Cause, Hold
from protocol.retention.backup_controls import result_documents
from protocol.streams import holding
from protocol.streams.lease_record import LEASES, Lease, Result
from protocol.values import NO_DIGEST, Record
from tests.support.components.stream_backups import (
    BY_WRITER,
    FOLDER,
    NEW,
    OLD,
    Memory,
    epochs,
    pruned,
    snapshot,
    stored,
)

pytestmark = [pytest.mark.main, pytest.mark.system]

HOLD = holding.user_hold(OLD.index, "paper")
OLD_IS_RETIRED = epochs(NEW, retirement=BY_WRITER)
BOTH, ONLY_NEW = [0, 1, 2, 3, 4], [1, 3, 4]


def record_of(hold: Hold, hlc: int = 1_000) -> Record:
    return Record(hold.name, hlc, "laptop", NO_DIGEST, NO_DIGEST, 0, meta=hold.meta())


def add(target: Memory, record: Record) -> Code | None:
    """Store a control record from another machine, and return why its snapshot is not held."""
    visitor = StreamArchive(target, FOLDER)
    visitor.survey()
    visitor.add_controls([record])
    why = visitor.survey().why_not_held(record)
    return why.code if why else None


def controls(target: Memory) -> list[str]:
    return [key for key in target.contents if CONTROLS in key]


def test_a_hold_that_the_writer_does_not_know_keeps_its_snapshot_until_it_is_released() -> None:
    writer = stored(target := Memory(), OLD, NEW)
    assert add(target, record_of(HOLD)) is None
    assert pruned(writer, OLD_IS_RETIRED) == BOTH
    add(target, record_of(replace(HOLD, released=True), 2_000))
    add(target, record_of(HOLD))  # from a machine that has missed the release
    assert pruned(writer, OLD_IS_RETIRED) == ONLY_NEW
    assert add(target, record_of(HOLD)) is Code.NOT_FOUND
    assert controls(target) == []


@pytest.mark.parametrize(("since_ms", "left"), [(0, ONLY_NEW), (1 << 50, BOTH)])
def test_a_protection_keeps_its_snapshot_until_it_ends(since_ms: int, left: list[int]) -> None:
    writer = stored(target := Memory(), OLD, NEW)
    add(target, record_of(holding.protection(OLD.index, Cause.STEP_FELL, since_ms)))
    assert pruned(writer, OLD_IS_RETIRED) == left


def test_a_hold_that_arrives_after_the_deleter_has_listed_is_not_called_safe() -> None:
    answers = []

    class Racing(Memory):
        def delete(self, keys: Sequence[str]) -> None:
            if "/snapshots/" in keys[0]:
                answers.append(add(self, record_of(HOLD)))
            super().delete(keys)

    writer = stored(target := Racing(), OLD, NEW)
    assert pruned(writer, OLD_IS_RETIRED) == ONLY_NEW
    assert answers == [Code.IN_PROGRESS]
    assert add(target, record_of(HOLD)) is Code.NOT_FOUND


def test_the_snapshot_of_a_rollback_stays_until_a_later_attempt_has_saved() -> None:
    lease = Lease("stopped", "token", result=Result(HOLD.position, above=7))
    archive = stored(target := Memory(), OLD, NEW)
    add(target, Record(f"{LEASES}run7", 1_000, "laptop", NO_DIGEST, NO_DIGEST, 0, meta=lease.meta()))
    assert result_documents(archive.survey().backup) == {OLD.encode()[0]}
    index = snapshot(5).index
    stored(target, Snapshot((replace(index, meta=(*index.meta, ("generation", 1 << 20))),)))
    assert result_documents(archive.survey().backup) == set()


def test_a_damaged_control_record_stops_all_deletion() -> None:
    writer = stored(target := Memory(), OLD, NEW)
    target.contents[FOLDER + encode_control(record_of(HOLD))[0]] = b"{"
    assert pruned(writer, OLD_IS_RETIRED) == BOTH


def test_any_content_is_rejected_or_is_a_record() -> None:
    key, content = encode_control(record_of(HOLD))
    assert decode_control(key, content) == record_of(HOLD)
    rng = random.Random(0)
    for _ in range(2_000):
        first = rng.randrange(len(content))
        inserted = rng.choice([b"", b"1e999", b"-", b"[]", b"null", b'"', rng.randbytes(2)])
        damaged = content[:first] + inserted + content[first + rng.randrange(1, 6) :]
        assert damaged == content or decode_control(key, damaged) is None
        found = decode_control(f"{CONTROLS}{short_hash(damaged)}{CONTROL}", damaged)
        assert found is None or decode_control(*encode_control(found)) == found
