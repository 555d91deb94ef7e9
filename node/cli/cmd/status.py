"""`spore status`: show the state of this node, and optionally of the cluster."""

import time
from pathlib import Path
from typing import Any

import click

from node.base.ipc.client import ask
from node.base.render.problems import problem_lines
from node.base.render.text import ago, amount, counted, in_bytes, in_time, plain, print_json, print_plain, print_table
from node.cli.cmd.peers import print_peers
from node.cli.options import command
from node.cli.views.artifacts import loss, undurable_changes
from protocol import shell

SHOWN_MAX = 10  # lagging databases, and undelivered files


# JSON: Status
@command("spore status", "spore status --cluster", wide=True)
@click.option("--cluster", is_flag=True, help="Also show cluster totals and every node.")
def status(cluster: bool, directory: Path, as_json: bool) -> None:
    """Show the cluster's problems and this node's state."""
    facts = ask(directory, "status", cluster=cluster)
    if as_json:
        print_json(facts)
        return
    _print_status(facts)
    if cluster:
        print()
        _print_totals(facts["cluster_totals"])
        print()
        print_peers(facts["cluster_members"])


def _print_if_any(label: str, text: str | None) -> None:
    if text:
        print_plain(f"{label:8} {text}")


def _print_totals(totals: dict[str, Any]) -> None:
    disks = f"{in_bytes(totals['used_bytes'])} of {in_bytes(totals['capacity_bytes'])} used"
    print(f"cluster  {totals['alive']} of {totals['known']} nodes, {totals['stores']} stores, {disks}")
    risk = {"artifacts": totals["at_risk_artifacts"], "bytes": totals["at_risk_bytes"]}
    print(f"at risk  {amount(risk)} on all nodes; {totals['repair_waiting']} queued for repair by this node")
    if totals["hosts_files"] > 1:
        print(f"config   {totals['hosts_files']} different hosts files are in use: no copy is evicted until they match")


def _print_lags(lags: dict[str, float], advice: dict[str, str]) -> None:
    worst = sorted(lags.items(), key=lambda lag: -lag[1])
    for name, seconds in worst[:SHOWN_MAX]:
        print_plain(f"lag      {name}: {seconds:.1f} s")
        if name in advice:
            print_plain(f"         {advice[name]}")
    if worst[SHOWN_MAX:]:
        print(f"lag      {len(worst) - SHOWN_MAX} more: at most {worst[SHOWN_MAX][1]:.1f} s")


def _print_status(facts: dict[str, Any]) -> None:
    traits = [facts["role"], *(trait for trait in ("ephemeral", "excluded") if facts[trait])]
    print_plain(f"{facts['node']} of {facts['cluster']}: {', '.join(traits)}, up {in_time(facts['uptime_seconds'])}")
    for line in problem_lines(facts["problems"], shown=20):
        print_plain(line)
    print_plain(f"version  {facts['release']}")
    print(f"known    {amount(facts)}")
    _print_risk(facts)
    _print_disk(facts["disk"], facts["delivery"]["without_space"])
    _print_delivery(facts)
    if peers := facts["store"]["mates"]:
        print_plain(f"root     shared with {', '.join(peers)}: one store, which holds each artifact once")
    _print_conflicts(facts)
    _print_lags(facts["lag_seconds"], facts["lag_advice"])
    for name, why in sorted(facts["databases"].items()):
        print_plain(f"not safe {name}: {why}")
    for place in facts["external"]:
        _print_backup(place)
    members = facts["members"]
    print(f"members  {members['alive']} alive, {members['suspect']} of them suspect, {members['down']} down")
    for tunnel in facts["ssh_tunnels"]:
        state = f"{tunnel['host']} has been {tunnel['state']} for {in_time(tunnel['seconds'])}"
        print_plain(f"tunnel   {state}: {tunnel['why']}".removesuffix(": "))
    _print_health(facts)
    if facts["kinds"]:
        rows = [(kind, known["artifacts"], in_bytes(known["bytes"])) for kind, known in sorted(facts["kinds"].items())]
        print_table(["kind", "artifacts", "size"], rows, right=["artifacts", "size"], separate=True)
    if moving := facts["transfers"]:
        _print_transfers(moving)
    if broken := facts["breakers"]:
        _print_breakers(broken)


def _print_risk(facts: dict[str, Any]) -> None:
    """Print how much data is not fully replicated, and any spot preemption notices."""
    risk = facts["at_risk"]
    unreadable = facts["unreadable"]
    changes = undurable_changes(facts)
    if note := facts["only_copy"]:
        print_plain(f"copies   {note}")
    elif risk["artifacts"]:
        print(f"at risk  {amount(risk)}{changes and ', and '}{changes}  (see `spore risk`)")
    elif changes or not unreadable:
        print(f"at risk  {changes or amount(risk)}")
    if facts["survival"]["lost_artifacts"]:
        print(f"         if this node died now you would lose {loss(facts)}")
    if facts["unprotected"]["files"]:
        left = facts["unprotected"]
        print(f"not safe {counted(left['files'], 'file')}, {in_bytes(left['bytes'])}  (see `spore risk`)")
    if facts["ephemeral"]:
        _print_if_any("spot", facts["ephemeral_by"])
    for coming in facts["notices"]["coming"]:
        print_plain(f"notice   {coming['why']}")


def _print_delivery(facts: dict[str, Any]) -> None:
    _print_if_any("role", facts["role_notice"])
    delivery = facts["delivery"]
    if not delivery["undelivered"]:
        return
    wanted = counted(delivery["wanted"], "wanted file")
    so_far = "; the check has not covered all files yet" if delivery["partial"] else ""
    print(f"delivery {delivery['undelivered']} of {wanted} missing or behind{so_far}")
    for file in delivery["files"][:SHOWN_MAX]:
        print_plain(f"{file['state']:8} {file['path']}, for {in_time(file['seconds'])}: {plain(file['why'])}")
    if delivery["undelivered"] > SHOWN_MAX:
        print(f"         and {delivery['undelivered'] - SHOWN_MAX} more: see `spore status --json`")


def _print_disk(disk: dict[str, Any], without_space: int) -> None:
    takes = "accepting" if disk["accepting"] else "failing" if disk["trouble"] else "full, still sending"
    if without_space and disk["accepting"]:
        takes = f"too full for {counted(without_space, 'wanted file')}"
    unit = " of the inodes" if disk["by_inodes"] else ""
    print(f"disk     {disk['used_percent']:g}%{unit} used, accepts replicas up to {disk['cap_percent']:g}%: {takes}")
    if disk["cap_percent"] <= disk["used_percent"] < disk["only_copy_cap_percent"]:
        print(f"         data that has no other copy is accepted up to {disk['only_copy_cap_percent']:g}%")
    most = f" (at most {in_bytes(disk['max_bytes'])})" if disk["max_bytes"] else ""
    ours = f"{in_bytes(disk['held_bytes'])} of replicas{most}, {in_bytes(disk['own_bytes'])} of own artifacts"
    print(f"         {ours}, {in_bytes(disk['other_bytes'])} of other files")
    if disk["plain_bytes"]:
        print(f"         {in_bytes(disk['plain_bytes'])} of plain files of replicated databases and logs")
    if disk["trash_bytes"]:
        print(f"         {in_bytes(disk['trash_bytes'])} of trash, which is emptied when space is short")
    if disk["excess_bytes"]:
        print(f"         {in_bytes(disk['excess_bytes'])} over the cap: surplus replicas will be evicted")
    _print_if_any("", disk["trouble"] or disk.get("advice"))


def _print_conflicts(facts: dict[str, Any]) -> None:
    """Print the versions kept after write conflicts, and the user's files that a newer version may not overwrite."""
    if "behind" not in facts:  # the root did not respond
        return
    apart, behind = facts["set_apart"], facts["behind"]
    if apart["artifacts"]:
        print(f"conflict {amount(apart)} kept as conflict copies: `spore ls '*~*'`; `spore rm NAME` deletes one")
    undelivered = {file["path"] for file in facts["delivery"]["files"]}
    for name, path in zip(behind["names"], behind["paths"], strict=True):
        if path in undelivered:
            continue
        get = shell.command("spore", "get", name, "--here")
        print_plain(f"behind   {path} is your own file; `{get}` gets the newest version")
    if more := behind["count"] - len(behind["paths"]):
        print(f"         and {more} more")


def _print_backup(place: dict[str, Any]) -> None:
    name = place.get("url") or f"{place['host']}:{place['path']}"
    if place["schedule"] != "live":
        print_plain(f"backup   {name}: {_copied(place)}; {_next_copy(place)}")
        return
    waiting = f"{amount(place['waiting'])} not verified there yet" if place["waiting"]["artifacts"] else "up to date"
    print_plain(f"backup   {name}: {waiting}; {counted(place['uploaders'], 'node')} can upload")
    for node, why in ({"this node": place["why"]} if place["why"] else place["failing"]).items():
        print_plain(f"         {node}: {why}")


def _copied(place: dict[str, Any]) -> str:
    """Describe the last scheduled backup to a target."""
    last = place["last"]
    if last is None:
        return "nothing was copied yet"
    node, sent = last["node"], amount({"artifacts": last["files"], "bytes": last["bytes"]})
    when = ago(last["at"])
    said = {"done": f"{node} copied {sent} {when}", "running": f"{node} has copied {sent} so far"}
    left = f"; {last['left']} could not be copied" if last["left"] else ""
    why = f" ({last['why']})" if last["why"] else ""
    return said.get(last["state"], f"{node} failed {when}") + left + why


def _next_copy(place: dict[str, Any]) -> str:
    """Describe which node runs the backup that is due, or when the next one starts."""
    if place["runner"]:
        return f"{place['runner']} runs the backup that is due"
    return f"next in {in_time(max(0.0, place['next_at'] - time.time()))}"


def _print_health(facts: dict[str, Any]) -> None:
    _print_if_any("issuers", facts["issuers"])
    if facts["draining"]:
        label = "draining" if facts["drain_why"] else "drained "
        print_plain(f"{label} this node accepts no replicas; {facts['drain_why'] or 'it may be stopped'}")
    for name, why in sorted(facts["transports"].items()):
        if why:
            print_plain(f"disabled {name}: {why}")


def _print_transfers(moving: list[dict[str, Any]]) -> None:
    rows = [
        (t["direction"], t["peer"], f"{in_bytes(t['bytes_done'])} of {in_bytes(t['bytes_total'])}", t["waits_for"])
        for t in moving
    ]
    print_table(["transfer", "peer", "moved", "waits for"], rows, separate=True)


def _print_breakers(broken: list[dict[str, Any]]) -> None:
    rows = [
        (b["peer"], b["transport"], b["state"], b["failures"], f"{b['retry_seconds']:g} s", b["why"]) for b in broken
    ]
    print_table(
        ["circuit breaker", "transport", "state", "failures", "next try in", "why"],
        rows,
        right=["failures"],
        spare=["failures", "next try in"],
        separate=True,
    )
