"""Content of several chunks, for the tests of staging."""

from protocol.chunks import CHUNK_BYTES
from tests.support.disks.blobstores import some_bytes

BIG = some_bytes(5 * CHUNK_BYTES + 7)
