"""`spore undelete`: list the trash of all nodes, and restore versions from it."""

import os
from glob import escape
from pathlib import Path

import click

from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.base.render.text import (
    LISTED_MAX,
    Fields,
    counted,
    in_bytes,
    moment,
    plain,
    print_json,
    print_note,
    print_plain,
    print_table,
    short,
)
from node.cli.options import command
from node.cli.stores import to_option
from protocol.errors import Code
lazy from node.run.agent.stored_runs import stored_runs
lazy from protocol.streams.summary import short_name


# JSON: list[UndeleteRow]
# JSON with `--list`: list[TrashRow]
@command("spore undelete --list", "spore undelete model/best.pth", wide=True)
@click.argument("pattern", metavar="[NAME]", required=False, default="")
@click.option("--list", "only_list", is_flag=True, help="List the matching trash, and restore nothing.")
@click.option("--version", metavar="V", default="", help="Restore the version whose digest starts with V.")
@click.option("--replace", is_flag=True, help="Make it the newest version, even if the name has a newer one.")
@to_option
def undelete(
    pattern: str, only_list: bool, version: str, replace: bool, to: str | None, directory: Path, as_json: bool
) -> None:
    """List the trash, or restore artifacts from it.

    While there is space, the trash keeps superseded and expired versions for seven days. It keeps data that you
    deleted for 24 hours. NAME is a name, a prefix or a glob (quote it). If the name has a newer version, the restored
    one is stored beside it as NAME~restored-DIGEST. The command fails if it cannot restore one of the names. With --to,
    NAME selects deleted runs, which are then stopped.
    """
    if to is not None:
        if version or replace:
            raise CommandError("with --to, `spore restore --rollback` selects a run's snapshot", EXIT_USAGE)
        _in_bucket(directory, to, pattern or "*", bool(pattern) and not only_list, as_json)
        return
    if pattern and not only_list:
        try:
            _restore(directory, pattern, version, replace, as_json)
        except AgentResponseError as error:
            _restore(directory, _meant(directory, pattern, error), version, replace, as_json)
        return
    if version or replace:
        raise CommandError("--version and --replace restore data; give a NAME, and no --list", EXIT_USAGE)
    with Client(directory) as client:
        *rows, result = client.rows("trash", pattern=pattern)
    if as_json:
        print_json(rows)
    elif rows:
        _print_trash(rows)
    else:
        print_plain(f"nothing in the trash matches {pattern}" if pattern else "the trash is empty")
    _print_not_asked(result["not_asked"])


def _in_bucket(directory: Path, to: str, pattern: str, restores: bool, as_json: bool) -> None:
    """List or restore the runs that `spore rm --to` has deleted."""
    with stored_runs(directory, to) as stored:
        rows = stored.trash(short_name(pattern))
        for row in rows if restores else ():
            stored.undelete(short_name(row["name"]))
            row |= {"restored_as": row["name"], "older": False, "error": ""}
    if not rows:
        none = f"no run that matches {pattern} was deleted within 24 hours and has not been started again"
        message = f"{none}; `spore restore NAME --list --all` shows the trash of a run"
        if restores:
            raise CommandError(message, code=Code.NOT_FOUND)
        print_note(message)
    if as_json:
        print_json(rows)
    elif restores:
        print("\n".join(map(_outcome, rows)))
    elif rows:
        _print_trash(rows)


def _meant(directory: Path, text: str, error: CommandError) -> str:
    """Return the only name in the trash that ends in a text or is the tail of a path. Else raises CommandError."""
    if error.code is not Code.NOT_FOUND or escape(text) != text:
        raise error
    text, path = text.rstrip("/"), os.path.abspath(text)
    with Client(directory) as client:
        *rows, _ = client.rows("trash", pattern=f"*/{os.path.basename(path)}")
    named = {str(row["name"]) for row in rows}
    names = sorted(name for name in named if name.endswith(f"/{text}") or path.endswith(name[name.index("/") :]))
    if len(names) != 1:
        similar = " or ".join((names or sorted(named))[:LISTED_MAX])
        raise CommandError(f"{error.message}; did you mean {similar}?", code=error.code) if similar else error
    print_note(f"{text} is {names[0]}")
    return names[0]


def _print_trash(rows: list[Fields]) -> None:
    headings = ["name", "size", "reason", "trashed", "version", "on"]
    cells = [
        (
            row["name"] + "/" * row["folder"],
            in_bytes(row["size"]),
            row["reason"],
            moment(row["trashed_at"]),
            short(row["digest"]),
            ", ".join(row["nodes"]),
        )
        for row in rows
    ]
    print_table(headings, cells, right=["size"], spare=["on", "trashed"])


def _restore(directory: Path, pattern: str, version: str, replace: bool, as_json: bool) -> None:
    rows = []
    not_asked = []
    with Client(directory) as client:
        for row in client.rows("undelete", pattern=pattern, version=version, replace=replace):
            if row.get("result"):
                not_asked = row["not_asked"]
                continue
            rows.append(row)
            if not as_json:
                print(plain(_outcome(row)), flush=True)
    if as_json:
        print_json(rows)
    _print_not_asked(not_asked)
    if failed := [row for row in rows if row["error"]]:
        raise CommandError(f"{counted(len(failed), 'artifact')} could not be restored", code=Code.UNAVAILABLE)


def _outcome(row: Fields) -> str:
    what = str(row["name"])
    if row["digest"]:
        what += f" ({in_bytes(row['size'])}, version {short(row['digest'])})"
    if row["error"]:
        return f"could not restore {what}: {row['error']}"
    if row["restored_as"] != row["name"]:
        return f"restored {what} as {row['restored_as']}; the newer version is unchanged (see --replace)"
    return f"restored {what}" + ("; this is older than the version that was deleted" if row["older"] else "")


def _print_not_asked(nodes: list[Fields]) -> None:
    for each in nodes[:LISTED_MAX]:
        print_note(f"the trash of {each['node']} was not searched: {each['why']}")
