"""Lists the files in the root that spore does not protect, for `spore risk` and `spore safe`."""

from __future__ import annotations

import time
from typing import Any

from node.render.text import LISTED_MAX, counted, in_bytes, plain, print_table


def print_unprotected(facts: dict[str, Any]) -> None:
    """Print the groups of files, largest first, and the hosts file entries that would protect them."""
    groups = facts["groups"]
    if not groups:
        if not facts["complete"]:
            print("the scan of the root is incomplete: there may be unprotected files")
        return
    least = "" if facts["complete"] else "at least "
    print(f"not protected: {least}{counted(facts['files'], 'file')} in the root, {in_bytes(facts['bytes'])}")
    shown = groups[:LISTED_MAX]
    cells = [(_where(group), f"{group['files']:,}", in_bytes(group["bytes"]), _why(group)) for group in shown]
    print_table(["where", "files", "size", "why"], cells, right=["files", "size"])
    if len(groups) > LISTED_MAX:
        print(f"and {len(groups) - LISTED_MAX:,} more: `spore risk --unprotected --json` lists all")
    if lines := [group["add"] for group in shown if group["add"]]:
        print("to protect files that match no kind, add the lines you need under `kinds:` in the hosts file:")
        for line in lines:
            print(f"  {plain(line)}")


def _where(group: dict[str, Any]) -> str:
    if group["whole"]:
        return f"{group['folder']}/"
    others = group["files"] - 1
    return f"{group['example']}{f' and {others:,} more there' if others else ''}"


def _why(group: dict[str, Any]) -> str:
    if group["reason"] not in ("open", "waiting"):
        return str(group["why"])
    return f"{group['why']}, since {time.strftime('%m-%d %H:%M:%S', time.localtime(group['since']))}"
