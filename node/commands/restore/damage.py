"""Limits a restore to the files that could be read, and that the destination can tell apart."""

from collections.abc import Collection, Iterable

from node.base.files.paths import is_within_any, with_all_parents
from node.base.ipc.errors import CommandError
from node.commands.restore.plan import Plan
from node.commands.restore.source import UNLISTED, Source
from node.commands.restore.staging import Staging
from protocol.errors import Code
from storage.portable.spellings import SAME_NAME, Spellings
from storage.portable.sqlite_files import SIDECARS
from storage.snapshots.entries import RESTORING
from storage.snapshots.listing import Listing

INCOMPLETE = f"{RESTORING}/incomplete"  # exists after a restore that lacked files, until a whole one


def drop_collisions(scratch: str, source: Source, listing: Listing) -> None:
    """Treat each path as missing that would overwrite another one on the disk of `scratch`. Raises CommandError."""
    spellings = Spellings(scratch)
    paths = sorted(entry.path for entry in listing.below()) if spellings.ignores_case else []
    for path in filter(spellings.collides, paths):
        if not source.salvages:
            raise CommandError(f"{path} of {source.name} cannot be restored: {SAME_NAME}", code=Code.CONFLICT)
        source.missing[path] = SAME_NAME
        listing.remove(path)


def stage_intact(top: str, source: Source, listing: Listing, plan: Plan) -> int:
    """Download a plan's files, and return the bytes read. Plan and listing then lack the `missing` paths."""
    staging = Staging(top, source, listing.index)
    fetched_bytes = staging.fill([each._replace(path=plan.aliases.get(each.path, each.path)) for each in plan.staged])
    for path, alias in plan.aliases.items():
        if alias in source.missing:
            source.missing[path] = source.missing.pop(alias)
    if source.missing:
        unread = {path for path, why in source.missing.items() if why != SAME_NAME}
        staging.discard(unread.difference(plan.moves))
        source.missing |= spare_local_data(plan, source.missing, listing.index.checkpoints)
        for path in source.missing:
            listing.remove(path)
    return fetched_bytes


def spare_local_data(plan: Plan, missing: Collection[str], checkpoints: Iterable[str]) -> dict[str, str]:
    """Drop the steps that would displace local data for `missing` files. Return the intact paths that this leaves out.

    A local checkpoint that differs from a damaged one stays as a whole, because a mix of two saves may load.
    """
    damaged = with_all_parents(missing)
    differing = with_all_parents(plan.aside)
    units = {path for path in checkpoints if path in differing and (path in damaged or UNLISTED in missing)}
    spared = {*missing, *units, *damaged.intersection(plan.aside)}
    dropped = {path for path in plan.moves if is_within_any(path, spared)}
    plan.moves = [path for path in plan.moves if path not in dropped]
    plan.staged = [entry for entry in plan.staged if not is_within_any(entry.path, spared)]
    replaced = {path + suffix for path in plan.moves for suffix in ("", *SIDECARS)}
    plan.aside = [path for path in plan.aside if path in replaced]
    why = "it would displace a part of a local save; restore to a new directory"
    return dict.fromkeys(dropped.difference(missing), why)
