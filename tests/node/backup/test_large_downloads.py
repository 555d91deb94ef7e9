"""A part that is downloaded from a bucket in several ranges. The ranges have their real size."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from node.backup.streams import downloads
from node.backup.streams.targets import BucketTarget
from node.objectstore.locations import VOLUME, directory_location
from node.objectstore.opening import open_bucket
from storage.blobstore.blobs import whole
from storage.errors import StoreError
from tests.support.disks.blobstores import Bench, record_of, some_bytes
from tests.support.disks.trees import write


@pytest.mark.costly
def test_a_part_of_several_ranges_is_staged_only_if_its_last_range_is_right(tmp_path):
    block = some_bytes(1_000_003)  # no two ranges begin alike
    content = block * (downloads.RANGE_BYTES_MIN // len(block) + 2)
    record = record_of(content)
    blobstore = Bench(tmp_path).blobstore
    write(tmp_path / "volume" / VOLUME, b"1")
    with open_bucket(directory_location(tmp_path / "volume")) as bucket:
        reader = Mock(object_of=lambda _: bucket.stat("part"))
        write(tmp_path / "volume/part", content[:-1] + bytes([content[-1] ^ 1]))
        with pytest.raises(StoreError):
            downloads.stage(blobstore, reader, BucketTarget(bucket), record)
        assert blobstore.open_stored_or_staged(record) is None
        write(tmp_path / "volume/part", content)
        downloads.stage(blobstore, reader, BucketTarget(bucket), record)
    with closing(blobstore.open_stored_or_staged(record)) as blob:
        assert whole(blob) == content
