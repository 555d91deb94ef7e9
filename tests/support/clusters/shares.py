"""Saves the shares of a multi-host checkpoint on real agents."""

from typing import Any

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS

HOSTS, HOLDERS = ("a", "b"), ("c", "d")


def job(host: int, attempt: str = "first") -> dict[str, Any]:
    return {"id": attempt, "host": host, "hosts": 2, "ranks": [host], "world": 2, "nodes": list(HOSTS)}


def saves(fleet: LocalFleet, node: str, prefix: str, *expected: tuple[str, bool]) -> list[dict[str, Any]]:
    """Wait until a node lists these names, each durable or incomplete."""

    def listed() -> list[dict[str, Any]]:
        rows = fleet.ask(node, "saves", name=f"{prefix}/")
        found = [(row["name"].removeprefix(f"{prefix}/"), row["durable"]) for row in rows if row["hosts"]]
        return rows if found == list(expected) and all(row["durable"] == row["whole"] for row in rows) else []

    rows: list[dict[str, Any]] = fleet.until(listed, f"{node} lists {expected}", GENEROUS_SECONDS)
    return rows
