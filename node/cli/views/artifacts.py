"""Output that several commands share: unprotected files, conflict copies, and what a node would lose."""

import time
from collections.abc import Sequence
from typing import Any

from node.base.render.text import LISTED_MAX, amount, counted, in_bytes, plain, print_omitted, print_plain, print_table
from protocol import shell


def print_unprotected(facts: dict[str, Any]) -> None:
    """Print the files that spore does not replicate, largest group first, and the settings that would cover them."""
    groups = facts["groups"]
    if not groups:
        if not facts["complete"]:
            print("the scan of the root is incomplete: there may be unprotected files")
        return
    least = "" if facts["complete"] else "at least "
    print(f"not protected: {least}{counted(facts['files'], 'file')}, {in_bytes(facts['bytes'])}")
    shown = groups[:LISTED_MAX]
    cells = [(_where(group), f"{group['files']:,}", in_bytes(group["bytes"]), _why(group)) for group in shown]
    print_table(["where", "files", "size", "why"], cells, right=["files", "size"])
    print_omitted(groups, "and {:,} more: `spore risk --unprotected --json` lists all")
    for group in shown:
        if "remedy" in group:
            print_plain(f"to replace the symlink {group['example']} with its target:")
            print_plain(f"  {group['remedy']}")
    if commands := dict.fromkeys(group["watch"] for group in groups if group.get("watch")):
        print("to protect a whole directory without changing the hosts file, watch it outside the root:")
        for command in commands:
            print_plain(f"  {command}")
    if lines := [group["add"] for group in shown if group["add"]]:
        print("to protect files that match no kind, add the lines you need under `kinds:` in the hosts file:")
        for line in lines:
            print_plain(f"  {line}")
        print("list the files that need no copy in `ignore_files` under `sync_routing:`")


def _where(group: dict[str, Any]) -> str:
    if group["whole"]:
        return f"{group['folder']}/"
    others = group["files"] - 1
    return f"{group['example']}{f' and {others:,} more there' if others else ''}"


def _why(group: dict[str, Any]) -> str:
    if group["reason"] not in ("open", "waiting"):
        return str(group["why"])
    return f"{group['why']}, since {time.strftime('%m-%d %H:%M:%S', time.localtime(group['since']))}"


def print_conflict_copies(siblings: Sequence[dict[str, Any]]) -> None:
    """Print the versions of an artifact that were kept under their own names after a write conflict."""
    for sibling in siblings:
        size, origin, name = in_bytes(sibling["size"]), sibling["origin"], sibling["name"]
        remove = shell.command("spore", "rm", name)
        print_plain(f"the version from {origin} is kept as the conflict copy {name}, {size}; `{remove}` deletes it")


def undurable_changes(status: dict[str, Any]) -> str:
    """Describe the commits and log lines that are not durable, whether or not a snapshot has them, or return ""."""
    lags = {name: seconds for name, seconds in status["lag_seconds"].items() if seconds}
    names = {*lags, *status["databases"]}
    if not names:
        return ""
    age = f" (lag up to {max(lags.values()):.1f} s)" if lags else ""
    files = plain(min(names)) if len(names) == 1 else f"{len(names)} databases or files"
    return f"the changes to {files} that are not durable{age}"


def loss(status: dict[str, Any]) -> str:
    """Describe all that would be lost with a node."""
    survival = status["survival"]
    if status["only_copy"]:
        return f"every run and file: {in_bytes(survival['lost_bytes'])}, including history and deleted runs"
    changes = undurable_changes(status)
    artifacts = _lost_artifacts(survival)
    if changes and survival["lost_artifacts"]:
        return f"{changes}, and {artifacts}"
    return changes or artifacts


def _lost_artifacts(survival: dict[str, Any]) -> str:
    """Describe the data with no remote copy, and how much of it could be uploaded within a preemption notice."""
    lost = {"artifacts": survival["lost_artifacts"], "bytes": survival["lost_bytes"]}
    saved = {"artifacts": survival["savable_artifacts"], "bytes": survival["savable_bytes"]}
    kinds = f" ({plain(', '.join(survival['lost_kinds']))})" if survival["lost_kinds"] else ""
    notice = f"a notice of {survival['notice_seconds']:g} s could save" if survival["notice_seconds"] else "no notice:"
    return f"{amount(lost)}{kinds}; {notice} {amount(saved)}"


def print_reasons(heading: str, rows: list[dict[str, Any]], where: str = "--json") -> None:
    """Print a table of the first rows' names, sizes and reasons. `where` is the command or option that lists all."""
    if rows:
        listed = [(row["name"], in_bytes(row["size"]), row["why"]) for row in rows[:LISTED_MAX]]
        print_table([heading, "size", "why"], listed, right=["size"])
    print_omitted(rows, "… and {:,} more; " + where + " lists them")
