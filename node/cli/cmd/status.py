"""What stands how: `spore status` of this node, and of the others with `--cluster` or `spore peers`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import click

from node.cli.cmd.ls import amount, loss
from node.cli.options import folder_option, json_option
from node.ipc.client import Client
from node.render.text import counted, in_bytes, in_time, plain, print_json, print_json_rows, print_table, yes


@click.command()
@click.option("--cluster", is_flag=True, help="Show every member too.")
@folder_option
@json_option
def status(cluster: bool, directory: Path, as_json: bool) -> None:
    """What this node knows, what is at risk here, its disk."""
    with Client(directory) as client:
        facts = client.ask("status", cluster=cluster)
    if as_json:
        print_json(facts)
        return
    _print_status(facts)
    if cluster:
        print()
        if "cluster_totals" in facts:
            _print_totals(facts["cluster_totals"])
            print()
        _print_peers(facts.get("cluster_members", []))


def _print_totals(totals: dict[str, Any]) -> None:
    disks = f"{in_bytes(totals['used_bytes'])} of {in_bytes(totals['capacity_bytes'])} used"
    print(f"cluster  {totals['alive']} of {totals['known']} nodes, {totals['stores']} stores, {disks}")
    risk = {"artifacts": totals["at_risk_artifacts"], "bytes": totals["at_risk_bytes"]}
    print(f"at risk  {amount(risk)} on all nodes; {totals['repair_waiting']} wait for repair by this one")
    if totals["hosts_files"] > 1:
        print(f"files    {totals['hosts_files']} hosts files are in force: nothing is given up until they agree")


def _print_status(facts: dict[str, Any]) -> None:
    traits = [facts["role"], *(trait for trait in ("ephemeral", "excluded") if facts.get(trait))]
    print(f"{facts['node']} of {facts['cluster']}: {plain(', '.join(traits))}, up {in_time(facts['uptime_seconds'])}")
    if facts.get("shut_out"):
        print(f"shut out {plain(facts['shut_out'])}")
    print(f"knows    {amount(facts)}")
    _print_danger(facts)
    _print_disk(facts["disk"])
    _print_root(facts.get("store", {}))
    _print_siblings(facts)
    for name, why in sorted(facts.get("databases", {}).items()):
        print(f"not safe {plain(name)}: {plain(why)}")
    for place in facts.get("external", ()):
        _print_outside(place)
    members = facts["members"]
    print(f"members  {members['alive']} alive, {members['suspect']} suspect, {members['down']} down")
    _print_health(facts)
    if facts["kinds"]:
        print()
        rows = [(kind, known["artifacts"], in_bytes(known["bytes"])) for kind, known in sorted(facts["kinds"].items())]
        print_table(["kind", "artifacts", "size"], rows, right=["artifacts", "size"])
    if moving := facts.get("transfers"):
        print()
        _print_transfers(moving)
    if broken := facts.get("breakers"):
        print()
        _print_breakers(broken)


def _print_danger(facts: dict[str, Any]) -> None:
    """What would be lost, and what says that this machine will go."""
    risk = facts["at_risk"]
    print(f"at risk  {amount(risk)}{'  (see `spore risk`)' if risk['artifacts'] else ''}")
    if facts.get("survival", {}).get("lost_artifacts"):
        print(f"         if this node died now you would lose {loss(risk, facts['survival'])}")
    if facts.get("unprotected", {}).get("files"):
        left = facts["unprotected"]
        print(f"not safe {counted(left['files'], 'file')} in the root, {in_bytes(left['bytes'])}  (see `spore risk`)")
    if facts.get("ephemeral") and facts.get("ephemeral_by"):
        print(f"can go   {plain(facts['ephemeral_by'])}")
    for coming in facts.get("notices", {}).get("coming", ()):
        print(f"notice   {plain(coming['why'])}")
    for source, why in facts.get("notices", {}).get("blind", {}).items():
        print(f"blind    notices of {plain(source)} cannot be read: {plain(why)}")


def _print_disk(disk: dict[str, Any]) -> None:
    takes = "accepting" if disk["accepting"] else "fails" if disk.get("trouble") else "full, still sending"
    print(f"disk     {disk['used_percent']:g}% used, accepts for others up to {disk['cap_percent']:g}%: {takes}")
    if "other_bytes" in disk:
        most = f" (at most {in_bytes(disk['max_bytes'])})" if disk.get("max_bytes") else ""
        ours = f"{in_bytes(disk['held_bytes'])} held for others{most}, {in_bytes(disk['own_bytes'])} our own"
        print(f"         {ours}, {in_bytes(disk['other_bytes'])} of other programs")
    if disk.get("excess_bytes"):
        print(f"         {in_bytes(disk['excess_bytes'])} must go: copies held for others that enough others have")
    if disk.get("trouble"):
        print(f"         {plain(disk['trouble'])}")


def _print_root(store: dict[str, Any]) -> None:
    if store.get("mates"):
        print(f"root     shared with {plain(', '.join(store['mates']))}: one store, which holds each artifact once")
    for message in store.get("contradictions", ()):
        print(f"wrong    {plain(message)}")


def _print_siblings(facts: dict[str, Any]) -> None:
    """What several nodes wrote under one name."""
    apart, behind = facts.get("set_apart", {}), facts.get("behind", {})
    if apart.get("artifacts"):
        print(f"apart    {amount(apart)} that others went on without: `spore ls '*~*'`; `spore rm NAME` removes one")
    for path in behind.get("paths", ()):
        print(
            f"behind   {plain(path)} is your own file; `spore get KIND/{plain(path)} --here` takes the newest version"
        )
    if behind.get("count", 0) > len(behind.get("paths", ())):
        print(f"         and {behind['count'] - len(behind['paths'])} more")


def _print_outside(place: dict[str, Any]) -> None:
    name = plain(place.get("url") or f"{place['host']}:{place['path']}")
    if place.get("schedule") != "live":
        print(f"outside  {name}: {_copied(place)}; {_next_copy(place)}")
        return
    waiting = f"{amount(place['waiting'])} not seen there yet" if place["waiting"]["artifacts"] else "nothing waits"
    print(f"outside  {name}: {waiting}; {counted(place['uploaders'], 'node')} can upload")
    for node, why in ({"this node": place["why"]} if place["why"] else place["failing"]).items():
        print(f"         {plain(node)}: {plain(why)}")


def _copied(place: dict[str, Any]) -> str:
    """What became of the last copies to a place outside the fleet."""
    last = place["last"]
    if last is None:
        return "nothing was copied yet"
    node, sent = plain(last["node"]), amount({"artifacts": last["files"], "bytes": last["bytes"]})
    ago = f"{in_time(max(0.0, time.time() - last['at']))} ago"
    said = {"done": f"{node} copied {sent} {ago}", "running": f"{node} has copied {sent} so far"}
    left = f"; {last['left']} could not be copied" if last["left"] else ""
    why = f" ({plain(last['why'])})" if last["why"] else ""
    return said.get(last["state"], f"{node} failed {ago}") + left + why


def _next_copy(place: dict[str, Any]) -> str:
    """Who copies what is due now, else when the next copies are."""
    if place["runner"]:
        return f"it is the turn of {plain(place['runner'])}"
    return f"next in {in_time(max(0.0, place['next_at'] - time.time()))}"


def _print_health(facts: dict[str, Any]) -> None:
    if facts.get("issuers"):
        print(f"issuers  {plain(facts['issuers'])}")
    for message in facts.get("not_applied", ()):
        print(f"config   {plain(message)}")
    if facts.get("draining"):
        print(f"drained  it takes no copies for others; {plain(facts.get('drain_why') or 'it may be stopped')}")
    if not facts.get("healthy", True):
        print("health   the disk failed a write: nothing new is accepted; see the agent's log")
    for name, why in sorted(facts.get("transports", {}).items()):
        if why:
            print(f"without  {name}: {plain(why)}")
    waits = facts.get("wal", {}).get("waits_seconds", 0)
    if waits:
        print(f"log      full: what is new has waited {in_time(waits)} for room; `spore risk` says what keeps it")
    if facts.get("not_running"):
        print(f"health   stopped unexpectedly: {plain(', '.join(facts['not_running']))}; restart the agent")


def _print_transfers(moving: list[dict[str, Any]]) -> None:
    rows = [
        (t["direction"], t["peer"], f"{in_bytes(t['bytes_done'])} of {in_bytes(t['bytes_total'])}", t["waits_for"])
        for t in moving
    ]
    print_table(["transfer", "peer", "moved", "waits for"], rows)


def _print_breakers(broken: list[dict[str, Any]]) -> None:
    rows = [
        (b["peer"], b["transport"], b["state"], b["failures"], f"{b['retry_seconds']:g} s", b["why"]) for b in broken
    ]
    print_table(
        ["breaker of", "transport", "state", "failures", "next try in", "why"],
        rows,
        right=["failures"],
        spare=["failures", "next try in"],
    )


@click.command()
@folder_option
@json_option
def peers(directory: Path, as_json: bool) -> None:
    """The other nodes, as this one sees them."""
    with Client(directory) as client:
        rows = client.ask("peers")
    if as_json:
        print_json_rows(rows)
    else:
        _print_peers(rows)


def _print_peers(rows: list[dict[str, Any]]) -> None:
    fields = ("node", "state", "role", "provider", "domain", "address", "rtt_ms")
    headings = [*fields[:-1], "rtt ms", "disk", "accepting", "at risk"]
    cells = [(*(peer[name] for name in fields), _used(peer), _accepts(peer), _pending(peer)) for peer in rows]
    print_table(
        headings, cells, right=["rtt ms", "disk", "at risk"], spare=["provider", "rtt ms", "role", "address", "domain"]
    )
    if any(p.get("policy") == "differs" and p["state"] == "alive" for p in rows):
        names = ", ".join(p["node"] for p in rows if p.get("policy") == "differs" and p["state"] == "alive")
        print(f"another hosts file is in force on {plain(names)}")
    for peer in rows:
        if peer.get("unreachable"):
            print(f"{peer['node']} cannot be reached: {plain(peer['unreachable'])}")


def _pending(peer: dict[str, Any]) -> str | None:
    """What a node says it would lose if it died now."""
    return in_bytes(peer["at_risk_bytes"]) if peer.get("at_risk_bytes") else None


def _used(peer: dict[str, Any]) -> str | None:
    return f"{100 * peer['used_bytes'] / peer['capacity_bytes']:.0f}%" if peer.get("capacity_bytes") else None


def _accepts(peer: dict[str, Any]) -> str | None:
    return yes(peer["accepting"]) if "accepting" in peer and peer["state"] != "down" else None
