"""The blob store deletes the pieces of a transfer that will not be resumed."""

from pathlib import Path

from protocol.values import OfferItem
from tests.support.disks.blobstores import Bench, record_of
from tests.support.disks.staging import BIG


def test_discarded_pieces_leave_staging(tmp_path: Path) -> None:
    bench, record = Bench(tmp_path), record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])
    bench.blobstore.unreserve(1)
    assert bench.staged() == [record.digest.hex()]
    bench.blobstore.discard([record.digest, bytes(32)])
    assert bench.staged() == []
