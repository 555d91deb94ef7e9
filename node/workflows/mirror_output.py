"""Describes mirror changes and conflicts. Both the CLI and the background mirror process print these lines."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterator

from node.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError
from node.mirror.endpoint.access import STATE
from node.render.text import LISTED_MAX, Fields, counted, in_bytes, in_time, plain, print_json, print_table


def note(message: str) -> None:
    print(f"note: {plain(message)}", file=sys.stderr)


def place_of(row: Fields) -> str:
    return f"{row['host']}:{row['path']}" if row["host"] else str(row["path"])


def summed(changes: list[Fields]) -> str:
    """Summarize changes, as in `2 new, 1 deleted, 1.5 KiB`."""
    counts = Counter(each["change"] for each in changes)
    words = {"new": "new", "changed": "changed", "deleted": "deleted", "conflict": "in conflict"}
    parts = [f"{counts[change]:,} {word}" for change, word in words.items() if counts[change]]
    return ", ".join([*parts, in_bytes(sum(each["size"] for each in changes))]) if parts else "nothing to change"


def remarks(row: Fields) -> Iterator[str]:
    """Yield a line for each conflict and for each skipped file."""
    conflicts = [_conflict(**each) for each in row["conflicts"]]
    for lines in (conflicts, [f"  left out: {each['path']}: {each['why']}" for each in row["left_out"]]):
        yield from map(plain, lines[:LISTED_MAX])
        if len(lines) > LISTED_MAX:
            yield f"  and {len(lines) - LISTED_MAX:,} more"


def _conflict(path: str, kept: str) -> str:
    if f"{STATE}/" in kept:
        return f"  kept: the existing {path} did not come from this source, so it was saved as {kept}"
    stays = "and is not deleted" if kept == path else f"whose version is kept as {kept}"
    return f"  conflict: {path} was changed at the destination, {stays}"


def finish(rows: list[Fields], dry: bool, as_json: bool) -> None:
    """Print the result. Raises CommandError unless every destination is in sync, or could be in a dry run."""
    failed = [row for row in rows if row["state"] != "equal"]
    if dry:
        rows = [row | {"state": "behind"} if row["changes"] else row for row in rows]
    if as_json:
        print_json({"equal": all(row["state"] == "equal" for row in rows), "dry_run": dry, "destinations": rows})
    for row in () if as_json else rows:
        if len(rows) > 1 or row["state"] in ("equal", "behind"):
            _print_result(row, dry)
    if failed:
        others = f" (and {counted(len(failed) - 1, 'other place')})" * (len(failed) > 1)
        code = EXIT_USAGE if all(row["state"] == "refused" for row in rows) else EXIT_NOT_ACHIEVED
        raise CommandError(plain(f"{place_of(failed[0])}{others} is not equal: {failed[0]['why']}"), code)


def _print_result(row: Fields, dry: bool) -> None:
    if row["state"] not in ("equal", "behind"):
        print(plain(f"{place_of(row)}  {row['state']}: {row['why']}"))
        return
    if dry:
        print(plain(f"{row['source']} → {place_of(row)}"))
        for each in row["changes"]:
            print(f"  {each['change']:8} {in_bytes(each['size']) if each['size'] else '':>10}  {plain(each['path'])}")
    out = f", {len(row['left_out']):,} left out" * bool(row["left_out"])
    counts = f"{counted(row['files'], 'path')}, {row['ignored']:,} ignored{out}"
    print(plain(f"{place_of(row)}  {'dry run' if dry else row['state']}: {summed(row['changes'])} ({counts})"))
    for line in remarks(row):
        print(line)


def print_mirrors(mirrors: list[Fields], targets: list[Fields]) -> None:
    headings = ["mirror", "to", "state", "last change", "pending", "bytes", "rate", "why"]
    rows = [
        (
            mirror["name"],
            place_of(row),
            row["state"],
            _ago(row["changed_at"]),
            row["pending"],
            *_amounts(row),
            row["why"],
        )
        for mirror in mirrors
        for row in mirror["destinations"]
    ]
    for row in targets:
        state = "behind" if row["pending"] else "equal"
        rows.append(("send_to", row["target"], state, _ago(row["sent_at"]), row["pending"], "", "", row["why"]))
    if rows:
        print_table(headings, rows, right=headings[3:7], spare=["bytes", "rate", "last change"])
    elif not mirrors:
        print("no mirrors; `spore mirror SRC DEST` starts one")
    for mirror in mirrors:
        for message in mirror["notes"]:
            print(plain(f"{mirror['name']}: {message}"))
        for row in mirror["destinations"]:
            if lines := list(remarks(row)):
                print(plain(place_of(row)), *lines, sep="\n")


def _amounts(row: Fields) -> tuple[str, str]:
    return in_bytes(row["bytes"]), f"{in_bytes(row['bytes_per_second'])}/s"


def _ago(moment: float | None) -> str:
    return f"{in_time(max(0.0, time.time() - moment))} ago" if moment else ""
