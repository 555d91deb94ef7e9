"""Says what takes the space of a full node, and which window would free it."""

from typing import TYPE_CHECKING

from node.base.render.text import in_bytes
from protocol import shell
from protocol.alerts.cluster import first_issuer
from protocol.alerts.values import NEAR_CAP_POINTS, Event, Problem
from protocol.names import INDEX_KIND, folder_name
from protocol.placement.ranking import wanted_by_role
from protocol.retention.versions.expiry import OLDEST
from storage.blobstore.disk_space import DiskState

if TYPE_CHECKING:
    from node.context.context import AgentContext

UNITS_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000}  # `expire_after` is at least a minute
RAISED_PERCENT = 90
RAISE_BYTES_MIN = 10**9  # doubling a tiny max_bytes would not admit one model
SHARE_MIN = 0.1  # of the used space; deleting a smaller kind would not help


async def shortage_of(context: AgentContext, waiting_files: int) -> Problem | None:
    """Describe this node's lack of space. The remedy raises a limit if the disk allows it, and deletes nothing."""
    space = await context.space_state()
    if space.accepting and not waiting_files:  # the agent is starting, leaving or drained
        return None
    host = context.core.ctx.host
    advice = "" if host.ephemeral else await space_advice(context, space)
    unit = " by its inodes" if space.is_by_inodes else ""
    usage = f"the disk is {space.used_percent:.0f}% full{unit}, and the cap for replicas is {space.cap_percent:g}%"
    below_cap_bytes = int(space.capacity_bytes * space.cap_percent / 100) - space.used_bytes
    if space.max_bytes is not None:
        usage += f" or {in_bytes(space.max_bytes)} (max_bytes)"
    advice = advice or "free space, or raise max_disk_usage_percent or max_bytes"
    takes_only_copies = space.cap_percent <= space.used_percent < space.only_copy_cap_percent
    state = "replicas fit only if they have no other copy" if takes_only_copies else "replicas do not fit"
    message = f"{state}: {usage}; {advice}"
    if space.max_bytes is not None and below_cap_bytes > 2 * space.max_bytes and host.listed:
        max_bytes = space.max_bytes + min(below_cap_bytes // 2, max(space.max_bytes, RAISE_BYTES_MIN))
        remedy = shell.command("spore", "config", "set", f"hosts.{context.node}.max_bytes", f"{max_bytes // 1000}kB")
    elif max(space.used_percent, space.cap_percent) + NEAR_CAP_POINTS < RAISED_PERCENT and host.listed:
        remedy = shell.command("spore", "config", "set", f"hosts.{context.node}.max_disk_usage_percent", RAISED_PERCENT)
    else:
        return Problem(Event.HOLDER_FULL, context.node, message, "spore du")
    return Problem(Event.HOLDER_FULL, context.node, message, remedy, remedy_node=first_issuer(context.core.members))


async def space_advice(context: AgentContext, space: DiskState) -> str:
    """Name the largest kind that this node wants, with a command that deletes at least half. Returns "" if none would.

    The kinds' totals are those of the cluster, so they say nothing about a kind that this node holds only in part.
    """
    role = context.core.ctx.host.role
    wanted = {kind.name: kind for kind in context.fleet.kinds if wanted_by_role(kind, role) and not kind.newest}
    totals = await context.manifest.queries.totals()
    sizes = [each for each in totals.kinds if each.kind in wanted]
    largest = max(sizes, key=lambda each: each.size_bytes, default=None)
    used_bytes = min(space.used_bytes - space.trash_bytes, space.max_bytes or space.used_bytes)
    if largest is None or min(largest.size_bytes, space.held_bytes) <= SHARE_MIN * used_bytes:
        return ""
    age_ms = await _middle_age_ms(context, largest.kind)
    if age_ms is None:
        return ""  # files of unknown age never expire
    window = _as_duration(age_ms)
    usage = f"the kind {largest.kind} has {in_bytes(largest.size_bytes)}, the most of those that this node wants"
    if wanted[largest.kind].strategy == "broadcast":  # a window would also delete an old model that is still in use
        listing = shell.command("spore", "rm", f"{largest.kind}/*", "--expire", window, "--dry-run")
        return f"{usage}; `{listing}` lists its older names, and `spore rm NAME` deletes one that is no longer used"
    command = shell.command("spore", "config", "set", f"kinds.{largest.kind}.expire_after", window)
    rotation = ", and let the writers rotate their databases" if wanted[largest.kind].snapshot else ""
    return f"{usage}; to delete its copies older than {window} on all nodes, run `{command}` on an issuer{rotation}"


async def _middle_age_ms(context: AgentContext, kind: str) -> int | None:
    """Return the median age of a kind's versions. Most snapshots are new, so for those it is half the highest age."""
    now_ms = context.now_ms()
    medians_ms = [await context.manifest.queries.median_ms(prefix) for prefix in (kind, folder_name(kind))]
    ages_ms = [now_ms - median_ms for median_ms in medians_ms if median_ms]
    for snapshot in context.manifest.oldest(f"{INDEX_KIND}/{kind}", OLDEST, now_ms, 1):
        ages_ms.append((now_ms - snapshot.written_ms) // 2)
    return max(ages_ms, default=None)


def _as_duration(age_ms: int) -> str:
    for unit, unit_ms in UNITS_MS.items():
        if age_ms >= 2 * unit_ms:
            return f"{age_ms // unit_ms}{unit}"
    return "1m"
