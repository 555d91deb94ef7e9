"""Says whether a run's saves fit the uplink, the holders' space and the quota, for the problems and a rehearsal."""

from collections.abc import Iterator

from node.agent.health.local_problems import Examined
from node.base.ipc.json_types.runs import Fit, ShortageRow
from node.base.render.text import in_bytes
from protocol import shell
from protocol.alerts.values import Event, Problem
from protocol.fleet import BANDWIDTH_VARIABLE
from protocol.guests.quotas import quota_of
from protocol.runs.fit import Capacity, Resource, Shortage, shortages, space_for
from protocol.runs.health import RunHealth
from protocol.values import NodeId


def fit_of(agent: Examined, run: str, writer: NodeId, save_bytes: int, interval_ms: int, hosts: int) -> Fit:
    """Compare saves with what `writer` can use. Only that node knows its limit and its link."""
    is_here = writer == agent.node
    limit = agent.limits.budgets().node
    capacity = Capacity(
        limit_bytes_per_second=round(limit) if is_here and limit is not None else None,
        link_bytes_per_second=agent.run_monitor.uplink.bytes_per_second if is_here else None,
        space_bytes=space_for(agent.core.streams, run, writer),
        quota_bytes=_quota_bytes(agent, writer),
    )
    return {
        "limit_bytes_per_second": capacity.limit_bytes_per_second,
        "link_bytes_per_second": capacity.link_bytes_per_second,
        "space_bytes": capacity.space_bytes,
        "quota_bytes": capacity.quota_bytes,
        "shortages": [_described(each) for each in shortages(save_bytes, interval_ms, capacity, hosts)],
    }


def fit_problems(agent: Examined, run: RunHealth) -> Iterator[Problem]:
    """Find what the next saves of a run on this node lack. A slow upload only skips saves, so it is a warning."""
    if run.current is None:
        return
    fit = fit_of(agent, run.name, run.node, run.current.size_bytes, run.interval_ms, run.hosts)
    for shortage in fit["shortages"]:
        message = f"{run.name} saves {in_bytes(run.current.size_bytes)}; {shortage['message']}; {shortage['remedy']}"
        remedy = shell.command("spore", "runs", run.name)
        is_slow = shortage["resource"] in (Resource.LIMIT, Resource.LINK)
        yield Problem(Event.SAVES_DO_NOT_FIT, run.node, message, remedy, run.name, is_warning=is_slow)


def _quota_bytes(agent: Examined, writer: NodeId) -> int | None:
    scope = agent.core.ctx.scope
    if scope is None and (guest := agent.core.guests.sessions.get(writer)) is not None:
        scope = guest.scope
    return quota_of(agent.core.ctx, scope) if scope is not None else None


def _described(shortage: Shortage) -> ShortageRow:
    needed, available = shortage.needed, shortage.available
    if shortage.resource is Resource.LIMIT:
        message = f"the saves need {_rate(needed)}, but uploads are limited to {_rate(available)}"
        remedy = f"run `spore limit none`, or start the agent with {BANDWIDTH_VARIABLE}=none"
    elif shortage.resource is Resource.LINK:
        message = f"the saves need {_rate(needed)}, but the link has carried {_rate(available)}, so some are skipped"
        remedy = "save less often, or add nodes that are closer to this one"
    elif shortage.resource is Resource.SPACE:
        message = f"two saves need {in_bytes(needed)}, but the other nodes have space for {in_bytes(available)}"
        remedy = "free space on them (`spore du` shows what uses it), or add a node with `spore invite`"
    else:
        message = f"two saves need {in_bytes(needed)}, but the guest's quota is {in_bytes(available)}"
        remedy = "raise it on an issuer with `spore token update ID --quota SIZE`"
    return {"resource": str(shortage.resource), "message": message, "remedy": remedy}


def _rate(bytes_per_second: int) -> str:
    megabytes = bytes_per_second / 1e6
    return f"{megabytes:,.0f} MB/s" if megabytes >= 100 else f"{megabytes:.3g} MB/s"
