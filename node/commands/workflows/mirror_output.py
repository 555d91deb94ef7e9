"""Describes mirror changes and conflicts. Both the CLI and the background mirror process print these lines."""

import os
from collections import Counter
from collections.abc import Iterator

from node.base.render.text import Fields, abridged, in_bytes, plain, print_to_stderr
from node.copying.mirror.endpoint.access import STATE


def note(message: str) -> None:
    print_to_stderr(f"note: {message}")


def place_of(row: Fields) -> str:
    return f"{row['host']}:{row['path']}" if row["host"] else str(row["path"])


def summed(changes: list[Fields]) -> str:
    """Summarize changes, as in `2 new, 1 deleted, 1.5 KiB`."""
    counts = Counter(each["change"] for each in changes)
    words = {"new": "new", "changed": "changed", "deleted": "deleted", "conflict": "in conflict"}
    parts = [f"{counts[change]:,} {word}" for change, word in words.items() if counts[change]]
    return ", ".join([*parts, in_bytes(sum(each["size"] for each in changes))]) if parts else "nothing to change"


def remarks(row: Fields) -> Iterator[str]:
    """Yield a line for each conflict, skipped file and warning."""
    state = row.get("state_directory", "")
    conflicts = [_conflict(state, **each) for each in row["conflicts"]]
    skipped = [f"  left out: {each['path']}: {each['why']}" for each in row["left_out"]]
    warnings = [f"  warning: {each['path']}: {each['why']}" for each in row.get("warnings", ())]
    for lines in (conflicts, skipped, warnings):
        yield from map(plain, abridged(lines, "  and {:,} more"))


def previous_versions(row: Fields) -> list[str]:
    """Say where a fetch or a send has kept the files that it replaced. Only a mirror has a host and no target."""
    state = row.get("state_directory")
    keeps_previous = "target" in row or not row["host"]
    has_replaced = row["changed_at"] and any(each["change"] == "changed" for each in row["changes"])
    return [plain(f"  previous versions: {state}/previous")] if state and keeps_previous and has_replaced else []


def _conflict(state: str, path: str, kept: str) -> str:
    _, in_state, below = kept.partition(f"{os.path.basename(state) or STATE}/")
    if in_state and state:
        kept = f"{state}/{below}"
    if state and not in_state and kept != path:
        return f"  kept: the existing {path} could not be moved to {state}, so it was saved as {kept}"
    if below.startswith("found-"):
        return f"  kept: the existing {path} may not have come from this source, so it was saved as {kept}"
    stays = "and is not deleted" if kept == path else f"whose version is kept as {kept}"
    return f"  conflict: {path} was changed at the destination, {stays}"
