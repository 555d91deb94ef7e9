"""The egress limits in effect: from the hosts file, the environment, and `spore limit`, which lasts until a restart."""

import asyncio
import time
from dataclasses import replace
from typing import TYPE_CHECKING

from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.config.errors import BadValueError
from node.config.local_host import replace_host
from node.config.values import read_rate
from node.peers.content.throttle import Throttle
from protocol.errors import Code
from protocol.events import FleetChanged
from protocol.fleet import BANDWIDTH_VARIABLE, Bandwidth, Priority
from protocol.links.egress import UNLIMITED, Budgets, Flow, budgets_of
from protocol.names import InvalidNameError, check_node
from protocol.values import NodeId

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import LimitRow
    from node.context.context import AgentContext

DEFAULT = "default"  # the argument of `spore limit` that restores the configured limit
DELAY_SECONDS = 2.0  # a limit that made a sender wait this recently is the bottleneck


class Limits:
    """Tracks the upload bandwidth limits, and passes changes to the rate limiter and the upload planner."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self.stated: dict[NodeId, Bandwidth] = {}  # set by `spore limit`; at most one per known node
        self._urgent: set[object] = set()  # the causes for which the built-in limit is lifted

    def throttle(self) -> Throttle:
        return Throttle(self.budgets(), self._describe)

    def budgets(self, is_urgent: bool = False) -> Budgets:
        return budgets_of(self._context.fleet, self._context.node, self._context.env, self.stated, is_urgent)

    def lift(self, cause: object) -> None:
        """Ignore the built-in limit until `restore` has been called for every cause. The user's limits still apply."""
        self._urgent.add(cause)
        self._enforce()

    def restore(self, cause: object) -> None:
        self._urgent.discard(cause)
        self._enforce()

    def lift_for_request(self) -> None:
        """Ignore the built-in limit until the current request is answered or cancelled."""
        task = asyncio.current_task()
        assert task is not None, "each request has a task"
        self.lift(task)
        task.add_done_callback(self.restore)

    def _enforce(self) -> None:
        self._context.throttle.set_rate(self.budgets(bool(self._urgent)))

    def apply(self) -> None:
        """Pass the current bandwidth limits to the rate limiter, and to the protocol core for planning uploads."""
        budgets, fleet = self.budgets(), self._context.fleet
        self._enforce()
        limit = None if budgets.node is None else int(budgets.node)
        peers = tuple((peer, Bandwidth(None if rate == UNLIMITED else int(rate))) for peer, rate in budgets.peers)
        host = self._context.host
        own = replace(host, bandwidth_limit=Bandwidth(limit), overrides={**host.overrides, "peer_limits": peers})
        self._context.post(FleetChanged(replace_host(fleet, own)))

    def limit(self, node: NodeId, bandwidth: Bandwidth | None) -> None:
        """Limit this node's total egress, or its egress to one peer. None restores the configured limit."""
        self.stated.pop(node, None)
        if bandwidth is not None:
            self.stated[node] = bandwidth
        self.apply()

    def asked(self, node: NodeId, rate: str) -> list[LimitRow]:
        """Handle `spore limit`, and return the limits in effect afterwards. Raises ApiError for a bad rate or node."""
        if rate:
            try:
                bandwidth = None if rate == DEFAULT else read_rate(rate)
            except BadValueError as error:
                raise ApiError(f"{error}; write 50, 400 Mbit/s, none or default", EXIT_USAGE) from error
            with as_api_error(InvalidNameError, exit_code=EXIT_USAGE):
                check_node(node or self._context.node)
            if node and not self._knows(node):
                raise ApiError(
                    f"no node {node} is known here; `spore peers` lists them", EXIT_USAGE, code=Code.UNKNOWN_NODE
                )
            self.limit(node or self._context.node, bandwidth)
        return self.facts()

    def _knows(self, node: NodeId) -> bool:
        context = self._context
        return node in (context.node, *context.core.members.peers, *context.fleet.hosts, *self.stated)

    def facts(self) -> list[LimitRow]:
        """List each limit with its scope, its bytes per second (None if unlimited), and where it was set."""
        budgets, own = self._context.throttle.budgets, self._context.node
        rows = [(f"all of {own}", budgets.node, self._source(own))]
        rows += [(f"to {name} together", rate, "hosts file") for name, rate in budgets.providers]
        rows += [(f"to {peer}", rate, self._source(peer)) for peer, rate in budgets.peers]
        return [
            {"egress": what, "bytes_per_second": None if rate in (None, UNLIMITED) else round(rate or 0), "by": by}
            for what, rate, by in rows
        ]

    def delaying(self, peer: NodeId) -> str:
        """Describe the rate limit that currently delays uploads to a peer, or return "" if none does."""
        throttle, (provider, _) = self._context.throttle, self._describe(peer)
        rates = dict(throttle.budgets.of(Flow(peer, provider)))
        if not rates or time.monotonic() - throttle.delayed_at.get(peer, -UNLIMITED) > DELAY_SECONDS:
            return ""
        narrowest = min(rates, key=rates.__getitem__)
        own = narrowest == "node"
        source = "hosts file" if narrowest.startswith("provider") else self._source(self._context.node if own else peer)
        scope = "of this node" if own else f"to {narrowest}"
        return f"limited to {rates[narrowest] / 1e6:.3g} MB/s by the egress limit {scope} ({source})"

    def delaying_any(self) -> str:
        """Describe a rate limit that currently delays uploads to some peer, or return "" if none does."""
        return next(filter(None, map(self.delaying, list(self._context.throttle.delayed_at))), "")

    def default_bytes_per_second(self) -> int | None:
        """Return this node's limit if that is the only one, and nobody has chosen it."""
        budgets = self.budgets()
        if budgets.node is None or budgets == self.budgets(is_urgent=True):
            return None
        others = (rate for _, rate in (*budgets.peers, *budgets.providers))
        return None if any(rate <= budgets.node for rate in others) else round(budgets.node)

    def _source(self, node: NodeId) -> str:
        if node in self.stated:
            return "spore limit"
        return (
            "environment" if node == self._context.node and self._context.env.get(BANDWIDTH_VARIABLE) else "hosts file"
        )

    def _describe(self, peer: NodeId) -> tuple[str, Priority]:
        """Return a peer's provider and configured priority. Sender threads call this."""
        host = self._context.fleet.host(peer)
        member = None if host.provider else self._context.core.members.row(peer)
        return host.provider or (member.provider if member else ""), host.sync_priority
