"""Two versions of weights, and the download of one as a delta of the other."""

import itertools

from protocol.chunks import chunk_count
from protocol.effects import Pull
from protocol.values import ChunkRange, OfferItem, Record
from tests.support.components.bulk_world import MIB, Node
from tests.support.programs.weights import trained, weights

OLD = weights(8 * MIB + 5000)
NEW = trained(OLD)
SMALL = len(NEW) * 0.03
_numbers = itertools.count(1_000)


def pull(near: Node, source: str, record: Record, run: ChunkRange | None = None) -> str:
    number = next(_numbers)
    near.blobs.blobstore.reserve(7, [OfferItem(record)])
    near.transfers.pulling.pull(Pull(number, 7, record, source, run or ChunkRange(0, chunk_count(record.size))))
    return near.heard.pull_end(number).error
