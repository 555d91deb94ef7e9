"""What `versions` says, and which version of a name `get` and `rm` mean: one whose digest begins as typed."""

from __future__ import annotations

import json

from node.api.handlers.conflict import ConflictAnswers
from node.api.replacement import directory_hash, stated_source
from node.ingest.wall_clock import save_time_meta
from node.ipc.errors import EXIT_USAGE, ApiError
from node.ipc.interface import JsonObject, PutRequest
from protocol import events as e
from protocol.clock import modified_ns
from protocol.errors import Code
from protocol.replication.removals import standing
from protocol.replication.rotation import LISTED_DIRECTORY, ON_DISK, ON_DISK_MAX
from protocol.values import MODIFIED, ROTATED_MARK, Record, number_in, stores_of, text_in
from protocol.wire.fields import as_meta

NAMED_MAX = 10  # versions that a refusal names; `spore versions` lists all
TYPED_CHARACTERS = 12  # of a digest, as the tables of the command line show it


class VersionAnswers(ConflictAnswers):
    """The part of `node.ipc.interface.AgentApi` that speaks of the versions of a name, for one running agent."""

    async def versions(self, name: str) -> list[JsonObject]:
        return [
            {
                "name": record.name,
                "digest": record.digest.hex(),
                "size": record.size,
                "origin": record.origin,
                "modified_at": modified_ns(record) / 1e9,
                "copies": len(stores_of(self.agent.manifest.holdings(record.digest))),
            }
            for record in await self.kept_versions(name)
        ]

    async def version(self, name: str, beginning: str) -> Record:
        """The one version of a name whose digest begins so. Raises ApiError, which says what there is."""
        kept = await self.kept_versions(name)
        meant = [record for record in kept if record.digest.hex().startswith(beginning.lower())]
        if len({record.digest for record in meant}) == 1:
            return meant[0]
        among = list(dict.fromkeys(record.digest.hex()[:TYPED_CHARACTERS] for record in meant or kept))
        there = ", ".join(among[:NAMED_MAX]) + (" and others" if len(among) > NAMED_MAX else "")
        found = f"several versions of {name} begin" if meant else f"no version of {name} begins"
        raise ApiError(f"{found} with {beginning}: there is {there}; see `spore versions {name}`", EXIT_USAGE)

    async def rm_version(self, name: str, beginning: str) -> JsonObject:
        """One version goes for good; the next one is the newest if it was that."""
        removed = await self.version(name, beginning)
        if removed.name != name:
            raise ApiError(f"this version stays as {removed.name}: `spore rm '{removed.name}'` removes it", EXIT_USAGE)
        newest = (await self.asked(lambda number: e.Remove(number, name, version=removed.digest))).record
        assert newest is not None, "a removal is answered with the version that stays"
        return {
            "name": name,
            "state": "expired",
            "digest": removed.digest.hex(),
            "newest": newest.digest.hex(),
            "set_apart": await self.siblings(name),
        }

    async def kept_versions(self, name: str) -> list[Record]:
        """All versions that are kept, the newest first, each once: one that has a name of its own under that, for it
        stays there. Raises ApiError when there is none."""
        siblings = await self.agent.manifest.queries.beginning(f"{name}~")
        apart = [v for sibling in siblings for v in self.live_versions(sibling.name) if v.conflict_of == name]
        own = self.live_versions(name) if self.agent.fleet.kind_of(name) else []
        kept = {(record.hlc, record.origin): record for record in [*own, *apart, *own[:1]]}
        if not kept:
            raise ApiError(f"there is no artifact {name}; `spore ls` shows what there is", code=Code.NOT_FOUND)
        return sorted(kept.values(), key=lambda record: record.order, reverse=True)

    def live_versions(self, name: str) -> list[Record]:
        return standing(self.agent.manifest.versions(name))


def stated_meta(request: PutRequest) -> tuple[tuple[str, str | int], ...]:
    """What the client of a put says: when its file was last modified, and whether it is rotated. Raises ApiError."""
    try:
        stated = as_meta(json.loads(request.meta or "[]"))
    except (ValueError, RecursionError) as error:
        raise ApiError(f"put: 'meta' is no list of fields: {error}", EXIT_USAGE) from error
    modified = number_in(stated, MODIFIED)
    times = () if modified is None else ((MODIFIED, modified), *save_time_meta(modified, modified))
    numbers, directory = text_in(stated, ON_DISK), directory_hash(stated_source(request))
    listing = ((ON_DISK, numbers), (LISTED_DIRECTORY, directory))
    rotated = (ROTATED_MARK, *listing) if directory and 0 < len(numbers.encode()) <= ON_DISK_MAX else (ROTATED_MARK,)
    return times + rotated * (ROTATED_MARK in stated)
