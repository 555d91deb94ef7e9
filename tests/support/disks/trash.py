"""Drops versions into a blob store's trash, and lists them."""

from typing import Any

from protocol.values import Place, Record
from storage.blobstore.trash import Dropped, TrashReason
from tests.support.disks.blobstores import Bench, record_of

KIB = 1 << 10
SIZE = 200 * KIB


def stored(bench: Bench, name: str, content: bytes, **more: Any) -> tuple[Record, Place]:
    record = bench.arrive(content, record_of(content, f"model/{name}", **more))
    [(_, place)] = bench.publish(record, name).done
    bench.blobstore.unreserve(1)
    return record, place


def dropped(bench: Bench, name: str, content: bytes, reason: TrashReason = TrashReason.DELETED, **more: Any) -> Record:
    record, place = stored(bench, name, content, **more)
    del bench.manifest.places[place.path]
    assert bench.blobstore.unlink([place], [Dropped(record, reason)]) == ()
    assert not (bench.root / name).exists()
    return record


def listed(bench: Bench) -> list[Record]:
    return [each.record for each in bench.blobstore.trash.page()[0]]
