"""The answers about buckets: whether a version is verified there, and which of all that was written here is not."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

from node.agent.safety.backups import verify
from node.backup.buckets import Fate
from node.ipc.errors import EXIT_USAGE, ApiError
from node.ipc.interface import JsonObject
from protocol.clock import SCANNED_MAX
from protocol.errors import Code
from protocol.names import called, folder_name
from protocol.values import OPEN_MARK, Record

if TYPE_CHECKING:
    from node.agent.agent import Agent
    from node.backup.uploads import Uploads

MISSING_MAX = 10_000  # named; the count tells the rest
FOUND_LATE = (
    "another run's object keeps that name, for this file was here before the agent's first start; "
    "it lies below .spore/versions/: rename it, or choose another prefix"
)
HINT = "name one in `allowed_external_storage` of the hosts file, as {url: s3://BUCKET/PREFIX, schedule: live}"


class OutsideAnswers:
    """The part of `node.ipc.interface.AgentApi` that speaks of them, for one running agent."""

    agent: Agent

    async def verified_outside(self, record: Record, timeout_seconds: float) -> JsonObject:
        """Every bucket that takes this version is asked, whatever was seen there before. Raises ApiError."""
        buckets = self.agent.external.buckets
        if not (taking := buckets.taking(record)):
            raise ApiError(f"no bucket of this node takes {called(record.name)}; {HINT}", EXIT_USAGE)
        until = time.monotonic() + (timeout_seconds or math.inf)
        fates = await buckets.bring({uploads: [record] for uploads in taking}, until)
        if len(fates) < len(taking):
            raise ApiError(f"{called(record.name)} was deleted before it was in every bucket")
        if missing := [fate for fate in fates if not fate.url]:
            raise ApiError(f"{called(record.name)} is not in {missing[0].bucket}: {missing[0].why}", code=Code.TIMEOUT)
        return {"name": record.name, "digest": fates[0].record.digest.hex(), "outside": [fate.url for fate in fates]}

    def require_bucket(self) -> None:
        if not self.agent.external.buckets.each:
            raise ApiError(f"this node has no bucket; {HINT}", EXIT_USAGE)

    async def all_outside(self, until: float) -> JsonObject:
        """Bring all that was written here to the buckets that take it, until a monotonic time."""
        buckets, written = self.agent.external.buckets, await self._written()
        taken = {each: [record for record in written if self._is_due(each, record)] for each in buckets.each.values()}
        missing, unconfirmed = await verify(buckets, taken, until, patient=True)
        missing += [fate._replace(why=f"it was verified earlier, but now: {fate.why}") for fate in unconfirmed]
        rows = [{"name": link, "size": 0, "bucket": "", "why": why} for link, why in (await buckets.astray()).items()]
        aside = [(each, r) for each, some in taken.items() for r in some if each.has_aside(r) and each.is_newest(r)]
        missing += [Fate(r, each.storage.url, why=FOUND_LATE) for each, r in aside if r.hlc < SCANNED_MAX]
        rows += [_missing_row(fate) for fate in missing[:MISSING_MAX]]
        return {
            "buckets": [each.storage.url for each in taken],
            "artifacts": len({record.name for some in taken.values() for record in some}),
            "missing": rows,
            "missing_count": len(rows) + len(missing[MISSING_MAX:]),
            "unconfirmed": len(unconfirmed),
            "replaced": [record.name for _, record in aside if record.hlc >= SCANNED_MAX][:MISSING_MAX],
        }

    def _is_due(self, uploads: Uploads, record: Record) -> bool:
        """A bucket with a schedule gets older versions only where nobody else has them."""
        if uploads.path_of(record) is None:
            return False
        older_too = OPEN_MARK not in record.meta and (uploads.live or record.key in self.agent.core.backlog.open)
        return older_too or uploads.is_newest(record)

    async def _written(self) -> list[Record]:
        """What this node or a mate of it has accepted, and what its users have here under another's record. Not what is
        lost already."""
        agent, ctx = self.agent, self.agent.core.ctx
        writers = {agent.node, *(node for node in agent.fleet.hosts if ctx.writer(node) == ctx.writer(agent.node))}
        writers |= {node for node, root_peer in agent.core.root_peers.root_peers.items() if root_peer.seen}
        found = []
        async for page in agent.manifest.queries.written_by(writers):
            found += [record for record, is_kept in page if is_kept or agent.pending.protects(record.digest)]
        return found

    def with_outside(self, rows: list[JsonObject], cluster: bool = False) -> list[JsonObject]:
        """Rows of `risk`; where a bucket is known to have one, it says so."""
        buckets = self.agent.external.buckets
        for row in rows if buckets.each else ():
            names = (row["name"], folder_name(row["name"]))
            versions = [v for name in names for v in self.agent.manifest.versions(name)]
            meant = next((version for version in versions if version.digest.hex() == row["digest"]), None)
            row["outside"] = buckets.having(meant) if meant else []
            if row["outside"] and cluster:
                row["why"] += f"; `spore adopt {row['outside'][0]}` brings it back" * row["lost"]
            elif row["outside"]:
                row["why"] = f"it is verified in {', '.join(row['outside'])}; in the fleet, {row['why']}"
        return rows


def _missing_row(fate: Fate) -> JsonObject:
    return {"name": fate.record.name, "size": fate.record.size, "bucket": fate.bucket, "why": fate.why}
