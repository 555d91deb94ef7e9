"""`spore adopt`: recover artifacts from an offline data directory or a backup."""

from pathlib import Path

import click

from node.base.ipc.errors import CommandError
from node.base.render.text import (
    LISTED_MAX,
    Fields,
    abridged,
    counted,
    in_bytes,
    print_json,
    print_omitted,
    print_table,
    print_to_stderr,
)
from node.cli.options import UserPath, command
from node.commands.workflows.errors import row_code
from protocol.errors import Code
lazy from node.commands.workflows.adopt import adopt_from
lazy from node.commands.workflows.adopt.submit import Delivery

FOLDER = UserPath(exists=True, file_okay=False)


def _folder_or_bucket(context: click.Context, argument: click.Parameter, text: str) -> object:
    return text if "://" in text else FOLDER.convert(text, argument, context)


# JSON: list[AdoptionRow]
@command("spore adopt /mnt/old-disk/.spore", "spore adopt s3://bucket/backup", wide=True)
@click.argument("left", metavar="LEFT", callback=_folder_or_bucket)
@click.option("--root", type=FOLDER, help="The stopped node's root (default: LEFT/files).")
def adopt(left: Path | str, root: Path | None, directory: Path, as_json: bool) -> None:
    """Recover missing artifacts from a dead node's disk or a backup.

    LEFT is the data directory of a stopped node, a root, or a backup that agents wrote: a directory, or an s3://, gs://
    or az:// URL. It may be a copy, and read-only. Artifacts with enough live copies, and deleted or superseded
    versions, are skipped. A run from another cluster's disk becomes NAME-adopted-1 if its name is taken. Exits 1 if an
    artifact could not be read or imported. In this node's own root, content without a record becomes file/recovered-*.
    """
    delivery, errors = adopt_from(left, root, directory)
    adopted = [row for row in delivery.rows if not row["why"]]
    failed = [row for row in delivery.rows if row["why"]]
    if as_json:
        print_json(delivery.rows)
    else:
        _print_summary(delivery, adopted, failed, complete=not errors)
    if stale := [row for row in adopted if row["newer"]]:
        more = f", and so may {len(stale) - 1:,} more" * (len(stale) > 1)
        print_to_stderr(f"warning: {stale[0]['name']} may be outdated{more}: {stale[0]['newer']}")
    for row in adopted:
        if row["name"] in delivery.marked:
            warning = f"warning: {row['name']} had expired or was deleted; if you deleted it, `spore rm` it again"
            print_to_stderr(warning)
    errors = abridged(errors, "and {:,} more")
    first = failed[0] if failed else {}
    if failed:
        errors.append(f"{counted(len(failed), 'artifact')} not adopted: {first['name']}: {first['why']}")
    if errors:
        raise CommandError("; ".join(errors), code=row_code(first, Code.IO_ERROR))


def _print_summary(delivery: Delivery, adopted: list[Fields], failed: list[Fields], *, complete: bool) -> None:
    rows = failed + adopted
    if rows:
        cells = [(r["name"], r["origin"], in_bytes(r["size"]), r["copies"], r["why"]) for r in rows[:LISTED_MAX]]
        print_table(["name", "origin", "size", "copies", "error"], cells, right=["size", "copies"])
    elif complete and not delivery.foreign:
        print("nothing to adopt: live nodes have every artifact")
    print_omitted(rows, "… and {:,} more; --json lists all")
    if adopted:
        size = in_bytes(sum(row["size"] for row in adopted))
        print(f"{counted(len(adopted), 'artifact')} adopted, {size}; `spore risk` lists those that are not durable yet")
    for count, noun, why in (
        (delivery.there, "artifact", "live nodes have them"),
        (delivery.gone, "artifact", "deleted, or superseded by newer versions"),
        (delivery.foreign, "object", "not written by spore; use `spore transfer` for those"),
    ):
        if count:
            print(f"{counted(count, noun)} skipped: {why}")
