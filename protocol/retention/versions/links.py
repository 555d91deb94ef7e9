"""Extends the removal of a version to the symlinks that lead to its file.

Other nodes have a symlink as a plain file with its own name and versions. The link's origin cannot be relied on to
publish the earlier model: it may be gone, and a link to a replica publishes nothing (see withholding.py).

Only a link's record proves its target. Equal bytes do not: a copy or a hard link stays as it is when the file is
replaced, on a shared disk too. The command names those instead.
"""

from dataclasses import replace
from hashlib import blake2b

from protocol.clock import HLC_MAX, modified_ns
from protocol.context import Context
from protocol.names import is_composite, publishable
from protocol.retention.versions.removals import standing_of
from protocol.values import MODIFIED, Digest, Record

TARGET = "target"  # a meta field of a symlink's record: see `target_field`
TARGET_BYTES = 16  # of the hash; a whole path could exceed the limit of a record's metadata


def target_field(path: str) -> tuple[str, str]:
    """Return the meta field of a symlink that resolves to this path below its root."""
    return TARGET, blake2b(path.encode(errors="surrogateescape"), digest_size=TARGET_BYTES).hexdigest()


def newest_with(ctx: Context, digest: Digest) -> list[Record]:
    """Return the newest version of each name that has this content now, without conflict copies and parts."""
    sharers = [each for each in ctx.catalog.sharers(digest) if not (each.conflict_of or is_composite(each.name))]
    return [each for each in sharers if ctx.kind(each.name) and each in standing_of(ctx, each.name)[:1]]


def links_to(ctx: Context, version: Record) -> list[Record]:
    """Return the newest versions of the symlinks that lead to a version's file, and that have its content."""
    kind = ctx.kind(version.name)
    if kind is None or is_composite(version.name) or not publishable(version.name, kind.namespace == "node"):
        return []
    links = []
    for other in newest_with(ctx, version.digest):
        path = ctx.fleet.path_of(version.name, version.origin, other.origin)
        if target_field(path) in other.meta and other.name != version.name and other.hlc < HLC_MAX:
            links.append(other)
    return links


def following(link: Record, target: Record) -> Record:
    """Return a symlink's record with the content of another version of its target.

    The link's own earlier versions do not matter: it may have none, or may have led to another file.
    """
    meta = [item for item in link.meta if item[0] != MODIFIED]
    meta.append((MODIFIED, modified_ns(target)))
    return replace(link, digest=target.digest, blake3=target.blake3, size=target.size, meta=tuple(sorted(meta)))
