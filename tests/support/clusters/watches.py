"""Takes and restores the snapshots of a watched directory on real agents."""

from pathlib import Path
from typing import Any

from node.cli.demo.local_fleet import LocalFleet
from node.commands.restore import Restored, restore
from tests.support.clusters.agents import GENEROUS_SECONDS


def snapshot(fleet: LocalFleet, node: str, name: str = "run") -> dict[str, Any]:
    taken: dict[str, Any] = fleet.ask(node, "snapshot", name=name, timeout_seconds=GENEROUS_SECONDS)
    assert taken["durable"], taken
    return taken


def restored(fleet: LocalFleet, node: str, target: Path, newest: dict[str, Any], **options: Any) -> Restored:
    """Restore once the node has heard of a snapshot and of its copies."""

    def is_known() -> bool:
        rows = fleet.ask(node, "snapshots", name=newest["name"]) if fleet.ask(node, "watches") else []
        return any(row["snapshot"] == newest["snapshot"] and row["available"] for row in rows)

    fleet.until(is_known, f"{node} knows the snapshot", GENEROUS_SECONDS)
    return restore(fleet.nodes[node].folder, newest["name"], target, **options)
