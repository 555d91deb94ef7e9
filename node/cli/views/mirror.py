"""The results of `spore mirror`, `fetch` and `send`, and the table of `spore mirrors`."""

from node.base.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError
from node.base.render.text import Fields, ago, counted, in_bytes, plain, print_json, print_plain, print_table
from node.commands.workflows.errors import row_code
from node.commands.workflows.mirror_output import place_of, previous_versions, remarks, summed
from node.copying.mirror.endpoint.unknown_paths import UNKNOWN_ORIGIN
from protocol.errors import Code


def finish(rows: list[Fields], dry: bool, as_json: bool) -> None:
    """Print each destination's result. Raises CommandError if one is not in sync (in a dry run: cannot be synced)."""
    # Paths of unknown origin are usually a job's outputs, and must not stop the script that starts the next job.
    failed = [row for row in rows if row["state"] != "equal" and not row["why"].endswith(UNKNOWN_ORIGIN)]
    if dry:
        rows = [row | {"state": "behind"} if row["changes"] else row for row in rows]
    if as_json:
        print_json({"equal": all(row["state"] == "equal" for row in rows), "dry_run": dry, "destinations": rows})
    else:
        for row in rows:
            if len(rows) > 1 or row["state"] in ("equal", "behind"):
                _print_result(row, dry)
    if failed:
        others = f" (and {counted(len(failed) - 1, 'other destination')})" * (len(failed) > 1)
        exit_code = EXIT_USAGE if all(row["state"] == "refused" for row in rows) else EXIT_NOT_ACHIEVED
        message = f"{place_of(failed[0])}{others} is not in sync: {failed[0]['why']}"
        raise CommandError(message, exit_code, code=row_code(failed[0], Code.TRANSFER_FAILED))


def _print_result(row: Fields, dry: bool) -> None:
    place = place_of(row)
    if row["state"] not in ("equal", "behind"):
        print_plain(f"{place}  {row['state']}: {row['why']}")
        return
    if dry:
        print_plain(f"{row['source']} → {place}")
        for each in row["changes"]:
            print_plain(f"  {each['change']:8} {in_bytes(each['size']) if each['size'] else '':>10}  {each['path']}")
    out = f", {len(row['left_out']):,} left out" * bool(row["left_out"])
    counts = f"{counted(row['files'], 'path')}, {row['ignored']:,} ignored{out}"
    print_plain(f"{place}  {'dry run' if dry else row['state']}: {summed(row['changes'])} ({counts})")
    for line in (*remarks(row), *previous_versions(row)):
        print(line)


def print_mirrors(mirrors: list[Fields], targets: list[Fields], as_json: bool) -> None:
    if as_json:
        print_json({"mirrors": mirrors, "targets": targets})
        return
    headings = ["mirror", "to", "state", "last change", "pending", "bytes", "rate", "why"]
    rows = [
        (mirror["name"], place_of(row), row["state"], ago(row["changed_at"]), *_amounts(row), row["why"])
        for mirror in mirrors
        for row in mirror["destinations"]
    ]
    for row in targets:
        state = "behind" if row["pending"] else "equal"
        rows.append(("send_to", row["target"], state, ago(row["sent_at"]), row["pending"], "", "", row["why"]))
    if rows:
        print_table(headings, rows, right=headings[3:7], spare=["bytes", "rate", "last change"])
    elif not mirrors:
        print("no mirrors; `spore mirror SRC DEST` starts one")
    for mirror in mirrors:
        for message in mirror["notes"]:
            print_plain(f"{mirror['name']}: {message}")
        for row in mirror["destinations"]:
            if lines := list(remarks(row)):
                print(plain(place_of(row)), *lines, sep="\n")


def _amounts(row: Fields) -> tuple[int, str, str]:
    return row["pending"], in_bytes(row["bytes"]), f"{in_bytes(row['bytes_per_second'])}/s"
