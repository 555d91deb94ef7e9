"""The warnings of `spore init` and `spore invite` about faults that would otherwise show only on a rented machine."""

import math
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from node.base.ipc.client import ask
from node.base.ipc.errors import NoAgentError
from node.base.render.text import in_bytes
from node.capture.watch.registry import FILE_NAME, read_registrations
from node.commands.workflows.hints import dir_option
from node.config import apply_environment, load_fleet
from node.config.local_host import root_of
from protocol import shell
from protocol.alerts.values import NEAR_CAP_POINTS
from protocol.errors import SporeError
from protocol.fleet import RESUME_POINTS, Routing
from protocol.scope import Access, GuestScope
from storage.blobstore.disk_space import DiskLimits, DiskSpace, disk_usage
from storage.files import FileLayer

NEAR_QUOTA_SHARE = 0.9
CAP_PERCENT_MAX = 99
CANDIDATES_MAX = 1_000  # one page of `browse`


def disk_warnings(directory: Path, node: str) -> Iterator[str]:
    """Yield a warning if this node is close to refusing data that has no other copy. The agent need not run."""
    with suppress(SporeError, OSError):
        fleet = load_fleet(directory)
        host = fleet.host(node)
        if host.excluded:
            return
        try:
            disk = ask(directory, "status")["disk"]
            action = "run"
        except NoAgentError:
            disk = _measure(root_of(host, directory), fleet.routing_for(node))
            action = "start the agent and run"
        option = dir_option(directory)
        setting = ("spore", "config", "set", *option)
        used = disk["used_percent"]
        cap = disk.get("only_copy_cap_percent") or disk["cap_percent"]
        if used > cap - NEAR_CAP_POINTS:
            room = in_bytes(int(disk["capacity_bytes"] * (cap - used) / 100))
            stores = f"only {room} more" if used < cap else "nothing"
            raised = min(math.ceil(max(90, used + 2 * NEAR_CAP_POINTS)), CAP_PERCENT_MAX)
            remedy = shell.command(*setting, f"hosts.{node}.max_disk_usage_percent", raised)
            change = f", or {action} `{remedy}`" if raised > max(cap, used) else ""
            yield (
                f"warning: the disk of {node} is {used:.0f}% full and its cap is {cap:g}%, so it will store {stores} "
                f"for other machines; free space{change}"
            )
        elif disk["max_bytes"] and disk["held_bytes"] > disk["max_bytes"] * NEAR_QUOTA_SHARE:
            held = f"{in_bytes(disk['held_bytes'])} of at most {in_bytes(disk['max_bytes'])}"
            remedy = shell.command(*setting, f"hosts.{node}.max_bytes", 2 * disk["held_bytes"])
            yield f"warning: {node} stores {held} for other machines; {action} `{remedy}`"
        elif not disk["accepting"] and used < disk["cap_percent"] - RESUME_POINTS:
            doctor = shell.command("spore", "doctor", *option)
            yield f"warning: {node} stores nothing for other machines; see `{doctor}`"


def _measure(root: Path, routing: Routing) -> dict[str, Any]:
    existing = next(filter(os.path.exists, (root, *root.parents)))
    limits = DiskLimits.of(apply_environment(routing, os.environ))
    return asdict(DiskSpace(limits, lambda: disk_usage(FileLayer(), existing)).state())


def read_warnings(directory: Path, patterns: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each pattern of a guest's read scope that matches no artifact and no watched directory."""
    with suppress(SporeError, OSError):
        fleet = load_fleet(directory)
        watched = [f"watch/{each.name}" for each in read_registrations(directory / FILE_NAME) if each.active]
        for pattern in patterns:
            access = Access("", GuestScope((pattern,)), fleet)
            if any(map(access.may_read, watched)):  # its first snapshot may not exist yet
                continue
            warning = f"warning: --read {pattern.removeprefix('*/')} matches"
            superset = pattern.removesuffix("/*").replace("/", "/*", 1) + "*"
            try:
                rows = ask(directory, "browse", glob=superset, limit=CANDIDATES_MAX)
            except NoAgentError:
                yield f"{warning} nothing that is watched here; the agent is stopped, so no other name was checked"
                continue
            if len(rows) < CANDIDATES_MAX and not any(access.may_read(row["name"]) for row in rows):
                yield f"{warning} nothing yet; `spore ls` lists the names, and `spore watch DIR --name NAME` adds one"
