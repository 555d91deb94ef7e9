"""Finds the records behind a name that users see."""

from protocol.composites import EPOCH_RECORDS_MAX
from protocol.context import Context
from protocol.names import INDEX_KIND, called, folder_name
from protocol.values import Record


def whole_versions(ctx: Context, name: str) -> list[Record]:
    """Return the versions and tombstones of a name as a file, followed by those as a directory's archive."""
    return [*ctx.versions(name), *ctx.versions(folder_name(name))]


def indexes_of(ctx: Context, stream: str) -> list[Record]:
    """Return the committed indexes of a stream, including the retired and deleted ones."""
    below = ctx.catalog.below(f"{INDEX_KIND}/{stream}", EPOCH_RECORDS_MAX)
    return [index for index in below if called(index.name) == stream]
