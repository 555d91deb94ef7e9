"""Decides, from this node's own hosts file, which buckets it may access with its credentials for another node.

A job carries neither credentials nor endpoints: an endpoint chosen by the requester would receive this node's tokens.
"""

from contextlib import suppress

from node.copying.bucket_jobs.jobs import TransferError
from node.objectstore.configured import configured_buckets, with_settings
from node.objectstore.locations import Location, is_url, read_location
from protocol.errors import Code
from protocol.fleet import Routing


def allowed(routing: Routing, url: str, writes: bool) -> Location:
    """Return the location with its settings from the hosts file. Raises TransferError and ValueError.

    Buckets in `allowed_paths` follow the same rules as directories. Those in `allowed_external_storage` are readable.
    """
    wanted = read_location(url)
    rights = [(storage, False) for storage, _ in configured_buckets(routing)]
    for path, writable in routing.allowed_paths:
        with suppress(ValueError):
            rights += [(read_location(path), writable)] if is_url(path) else []
    around = [(len(place.folder), not writable) for place, writable in rights if place.holds(wanted)]
    inside = any(wanted.holds(place) and not writable for place, writable in rights)
    if not around:
        example = f"{{path: {wanted}{', writable: true' * writes}}}"
        message = f"{wanted} is not among the `allowed_paths` of the hosts file; add NAME: {example}"
        raise TransferError(message, Code.PERMISSION_DENIED)
    if writes and (max(around)[1] or inside):
        message = f"{wanted} may only be read, in whole or in part: it is not `writable` in `allowed_paths`"
        raise TransferError(message, Code.PERMISSION_DENIED)
    return with_settings(routing, wanted)
