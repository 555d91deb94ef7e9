"""`spore peers`: list the other nodes."""

from pathlib import Path
from typing import Any

from node.base.ipc.client import ask
from node.base.render.players import print_players
from node.base.render.text import in_bytes, print_listing, print_plain, print_table, yes
from node.cli.options import command


# JSON: list[Peer]
@command("spore peers --wide", wide=True)
def peers(directory: Path, as_json: bool) -> None:
    """List the other nodes, and the model and games of each player."""
    print_listing(ask(directory, "peers"), as_json, _print_with_players)


def _print_with_players(rows: list[dict[str, Any]]) -> None:
    print_peers(rows)
    if players := [peer["player"] for peer in rows if peer["player"]]:
        print()
        print_players(players)


def print_peers(rows: list[dict[str, Any]]) -> None:
    fields = ("node", "state", "role", "provider", "domain", "address", "rtt_ms")
    headings = [*fields[:-1], "rtt ms", "disk", "accepting", "at risk"]
    cells = [(*(p[name] for name in fields), _used(p), _accepts(p), _pending(p)) for p in rows]
    if any(peer["release"] for peer in rows):
        headings.append("version")
        cells = [(*row, peer["release"]) for row, peer in zip(cells, rows, strict=True)]
    spare = ["provider", "rtt ms", "role", "address", "domain", "version"]
    print_table(headings, cells, right=["rtt ms", "disk", "at risk"], spare=spare)
    if names := ", ".join(p["node"] for p in rows if p["policy"] == "differs" and p["state"] == "alive"):
        print_plain(f"a different hosts file is in use on {names}")
    for peer in rows:
        if peer["unreachable"] and peer["expected"]:
            print_plain(f"{peer['node']} cannot be reached: {peer['unreachable']}")


def _pending(peer: dict[str, Any]) -> str | None:
    """Format the size of a peer's data that is not fully replicated yet."""
    return in_bytes(peer["at_risk_bytes"]) if peer["at_risk_bytes"] else None


def _used(peer: dict[str, Any]) -> str | None:
    return f"{100 * peer['used_bytes'] / peer['capacity_bytes']:.0f}%" if peer["capacity_bytes"] else None


def _accepts(peer: dict[str, Any]) -> str | None:
    return yes(peer["accepting"]) if peer["state"] in ("alive", "suspect") else None
