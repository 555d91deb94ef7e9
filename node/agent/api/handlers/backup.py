"""Uploads versions to this node's buckets and verifies them there, for `outside` and `safe --outside`."""

import math
import time
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.verifier.backups import verify
from node.backup.buckets import UploadResult
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.copying.bucket_jobs.job_watcher import existing_mounts
from protocol.clock import SCANNED_MAX
from protocol.composites import artifact_name
from protocol.errors import Code, Reason, code_in
from protocol.names import called, is_composite
from protocol.values import OPEN_MARK, Record

if TYPE_CHECKING:  # only an agent with a bucket loads the object store clients
    from node.backup.uploads import Uploads

MISSING_MAX = 10_000  # rows in a response; `missing_count` includes the rest
FOUND_LATE = Reason(
    Code.CONFLICT,
    "the bucket has another run's object under this name, and this file predates the agent's first start; "
    "this version is stored below .spore/versions/: rename it, or choose another prefix",
)
HINT = "name one in `allowed_external_storage` of the hosts file, as {url: s3://BUCKET/PREFIX, schedule: live}"


async def back_up_version(agent: Agent, record: Record, timeout_seconds: float) -> r.BackedUp:
    """Upload or recheck a version in every backup bucket that is configured for it. Raises ApiError.

    An index stands for its whole snapshot, because a bucket verifies them together. A save has one for each host.
    """
    buckets = agent.external.buckets
    artifact = called(record.name)
    if not (taking := buckets.taking(record)):
        raise ApiError(f"no bucket of this node takes {artifact}; {HINT}", EXIT_USAGE)
    until = time.monotonic() + (timeout_seconds or math.inf)
    save = agent.core.streams.save_of(record)
    records = [*save.indexes.values()] if save else [record]
    fates = await buckets.bring(dict.fromkeys(taking, records), until)
    if len(fates) < len(taking) * len(records):
        raise ApiError(f"{artifact} was deleted before it was in every bucket", code=Code.DELETED)
    if missing := [fate for fate in fates if not fate.url]:
        raise ApiError(f"{artifact} is not in {missing[0].bucket}: {missing[0].why}", code=Code.TIMEOUT)
    for name, bucket, why in await buckets.store_plain_files([artifact] * is_composite(record.name), until):
        raise ApiError(f"{name} is not in {bucket} as a plain file: {why}", code=code_in(why))
    digest, urls = record.digest if save else fates[0].record.digest, dict.fromkeys(fate.url for fate in fates)
    return {"name": record.name, "digest": digest.hex(), "outside": [*urls]}


def require_bucket(agent: Agent) -> None:
    if not (agent.external.buckets.each or existing_mounts(agent)):  # every `safe` confirms the mounts
        raise ApiError(f"this node has no bucket; {HINT}", EXIT_USAGE)


async def back_up_all(agent: Agent, until: float) -> r.Backups:
    """Back up everything written on this node to its buckets by monotonic time `until`. Report what is missing."""
    buckets, written = agent.external.buckets, await _written(agent)
    taken = {each: [record for record in written if _is_due(agent, each, record)] for each in buckets.each.values()}
    missing, unconfirmed = await verify(buckets, taken, until, patient=True)
    missing += [
        fate._replace(why=Reason(code_in(fate.why), f"verified earlier, but the recheck failed: {fate.why}"))
        for fate in unconfirmed
    ]
    links = await buckets.broken_links()
    rows: list[r.Obstacle] = [{"name": link, "size": 0, "bucket": "", "why": why} for link, why in links.items()]
    streams = sorted({called(record.name) for record in written if is_composite(record.name)})
    plain = await buckets.store_plain_files(streams, until)
    rows += [{"name": name, "size": 0, "bucket": bucket, "why": why} for name, bucket, why in plain]
    aside = [(each, v) for each, some in taken.items() for v in some if each.has_aside(v) and each.is_newest(v)]
    missing += [UploadResult(v, each.storage.url, why=FOUND_LATE) for each, v in aside if v.hlc < SCANNED_MAX]
    missing = _by_stream(missing)
    rows += [_missing_row(fate) for fate in missing[:MISSING_MAX]]
    return {
        "buckets": [each.storage.url for each in taken],
        "artifacts": len({artifact_name(record.name) for some in taken.values() for record in some}),
        "missing": rows,
        "missing_count": len(rows) + len(missing[MISSING_MAX:]),
        "unconfirmed": len(unconfirmed),
        "replaced": [record.name for _, record in aside if record.hlc >= SCANNED_MAX][:MISSING_MAX],
    }


def _by_stream(results: list[UploadResult]) -> list[UploadResult]:
    """Keep one result for all parts of a stream in a bucket."""
    parts = {(each.bucket, called(each.record.name)): each for each in results if is_composite(each.record.name)}
    return [*(each for each in results if not is_composite(each.record.name)), *parts.values()]


def _is_due(agent: Agent, uploads: Uploads, record: Record) -> bool:
    """Whether a bucket must have this version. A scheduled bucket needs an older one only if it is under-replicated."""
    if uploads.path_of(record) is None:
        return False
    older_too = OPEN_MARK not in record.meta and (uploads.live or record.key in agent.core.backlog.open)
    return older_too or uploads.is_newest(record)


async def _written(agent: Agent) -> list[Record]:
    """List the surviving versions that this node, or a node sharing its storage, wrote, or that are user files here."""
    ctx = agent.core.ctx
    writers = {agent.node, *(node for node in agent.fleet.hosts if ctx.writer(node) == ctx.writer(agent.node))}
    writers |= {node for node, root_peer in agent.core.root_peers.root_peers.items() if root_peer.seen}
    found = []
    async for page in agent.manifest.queries.written_by(writers):
        found += [record for record, is_kept in page if is_kept or agent.pending.protects(record.digest)]
    return found


def _missing_row(fate: UploadResult) -> r.Obstacle:
    return {"name": fate.record.name, "size": fate.record.size, "bucket": fate.bucket, "why": fate.why}
