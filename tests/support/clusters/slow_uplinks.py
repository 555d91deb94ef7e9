"""Runs a rental with a slow uplink, and its holders, in network namespaces and on default limits. Requires root."""

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from node.cli.demo.local_fleet import LocalFleet
from protocol.fleet import Fleet
from tests.support.clusters.agents import logged_problems, started
from tests.support.clusters.netns import Machines, machines, spread

RENTAL = "a"
HOLDERS = "bcdef"
PORT = 7946


@contextmanager
def rental_cluster(
    bits_per_second: int,
    holders: int = 2,
    is_behind_nat: bool = True,
    sections: Mapping[str, Any] | None = None,
    **routing: Any,
) -> Iterator[tuple[LocalFleet, Machines]]:
    """Yield the connected cluster and its machines. The holders have the role `training`."""
    names = HOLDERS[:holders]
    routing = {"bandwidth_limit": f"{Fleet('any').egress_bytes_per_second(RENTAL)} B/s", **routing}
    with machines(*names, RENTAL) as made, tempfile.TemporaryDirectory(prefix="spore-uplink-") as folder:
        hosts: dict[str, dict[str, Any]] = {
            name: {"address": f"{made.address(name)}:{PORT}", "role": "training"} for name in names
        }
        address = None if is_behind_nat else f"{made.address(RENTAL)}:{PORT}"
        hosts[RENTAL] = {"address": address, "role": "selfplay", "ephemeral": True}
        made.limit_at_router(RENTAL, bits_per_second)
        with LocalFleet(Path(folder), hosts, routing, sections or {}) as fleet:
            spread(fleet, made)
            try:
                started(fleet)
                yield fleet, made
            except BaseException as failure:
                failure.add_note(logged_problems(fleet))
                raise
            finally:
                for name in fleet.nodes:
                    fleet.kill(name)
