"""Polls the manifest for new transfer jobs. The transfer code is imported when the first job arrives."""

from functools import cached_property
from typing import TYPE_CHECKING

from node.context.polling import next_poll
from node.copying.bucket_jobs import job_records
from storage import presence

if TYPE_CHECKING:
    from node.context.context import AgentContext
    from node.copying.bucket_jobs.node_mounts import NodeMounts
    from node.copying.bucket_jobs.supervisor import JobSupervisor

POLL_SECONDS = 0.5  # between checks for new commits; jobs are read only after a commit


def existing_mounts(context: AgentContext) -> NodeMounts | None:
    """Return the node's bucket mounts, or None if it never had one. The first call starts their uploads."""
    if not presence.exists(context.directory / job_records.MOUNTS_FILE):
        return None
    from node.copying.bucket_jobs.node_mounts import mounts_of

    return mounts_of(context)


class JobWatcher:
    """Passes each new or changed transfer job to the supervisor. Runs on the agent's event loop."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._seen: dict[str, int] = {}  # the newest timestamp seen of each job record

    @cached_property
    def _supervisor(self) -> JobSupervisor:
        from node.copying.bucket_jobs.supervisor import JobSupervisor

        return JobSupervisor(self._context)

    async def follow_jobs(self) -> None:
        context, groups = self._context, -1
        await context.in_thread(existing_mounts, context)
        while True:
            await next_poll(POLL_SECONDS)
            if groups == context.committer.groups:
                continue
            groups = context.committer.groups
            for record in context.manifest.below(job_records.ORDERS, job_records.ORDERS_MAX):
                if record.hlc > self._seen.get(record.name, 0) and (content := job_records.read(context, record.name)):
                    self._seen[record.name] = record.hlc
                    self._supervisor.on_job(record.name.removeprefix(f"{job_records.ORDERS}/"), content)
