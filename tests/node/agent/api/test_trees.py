"""A directory artifact's listing is checked before its ranges are read."""

import asyncio
from dataclasses import replace

from node.agent.api.trees import archive_tree
from node.base.ipc.errors import ApiError
from protocol.errors import Code
from storage.archive.layout import FOOTER_BYTES, Layout, Listing, find_listing
from storage.portable.headers import Entry
from tests.support.core.cores import record
from tests.support.error_codes import raises_code


def test_an_archive_that_is_shorter_than_its_listing_is_damaged() -> None:
    layout = Layout(Listing((Entry("weights.bin", 0o644, 1024),)))
    whole = layout.before(0) + bytes(1024) + layout.end
    footer = whole[-FOOTER_BYTES:]
    listing_at, _ = find_listing(len(whole), lambda size, offset: footer)
    archive = whole[512:-FOOTER_BYTES] + footer.replace(b"%d" % listing_at, b"%d" % (listing_at - 512))

    async def read(extents):
        return b"".join(archive[extent.start : extent.end] for extent in extents)

    with raises_code(ApiError, Code.DATA_DAMAGED, "does not match its size"):
        asyncio.run(archive_tree(replace(record("file/set", 1), size=len(archive)), read))
