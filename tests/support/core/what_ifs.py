"""Runs the simulator on a fleet that a test describes."""

from typing import Any

from protocol.fleet import Fleet, Host, Routing
from simulations import Case, Request


def fleet_of(*names: str, **routing: Any) -> Fleet:
    """Persistent hosts, each in its own domain, which connect within seconds."""
    hosts = {name: Host(name, f"10.0.0.{index}:7946", domain=f"domain-{index}") for index, name in enumerate(names, 1)}
    sooner: dict[str, Any] = {"auto_sync_interval_seconds": 10.0, "gossip_interval_seconds": 5.0}
    return Fleet("rehearsed", Routing(**sooner | routing), hosts=hosts)


def what_if(fleet: Fleet, *requests: Request, **more: Any) -> Case:
    return Case("rehearsal", fleet=fleet, hosts="fleet.yaml", requests=requests, operations=4, **more)
