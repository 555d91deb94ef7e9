"""`spore ls`: list artifacts, or the contents of a directory artifact."""

from contextlib import suppress
from glob import escape
from pathlib import Path

import click

from node.base.ipc.client import Client
from node.base.ipc.errors import AgentResponseError
from node.base.render.text import in_bytes, print_json_rows, print_note, print_table, short
from node.cli.options import command
from node.commands.workflows.resolution import resolve


# JSON: list[ListRow]
# JSON with `NAME/`: list[ContentRow]
@command("spore ls 'model/*'", wide=True)
@click.argument("glob", required=False)
def ls(glob: str | None, directory: Path, as_json: bool) -> None:
    """List artifacts.

    Lists all artifacts, or those whose names match GLOB (quote it), with their conflict copies. If GLOB ends in "/",
    lists the contents of that directory.
    """
    if glob and not as_json:  # scripts rely on an empty list for a name that does not exist
        glob = _meant(directory, glob)
    with Client(directory) as client:
        if glob is not None and glob.endswith("/"):
            with suppress(AgentResponseError):  # not a directory artifact: list the names with this prefix
                _print_contents(client, glob, as_json)
                return
            glob = glob.rstrip("/") if _is_stream(client, glob) else f"{glob}*"
        if as_json:
            print_json_rows(client.rows("ls", glob=glob))
            return
        globs = [glob] if glob is None else [glob, f"{glob}~*"]
        # A file and a directory can have the same name.
        rows = {(row["name"], row["folder"]): row for each in globs for row in client.rows("ls", glob=each)}
        cells = [
            (name + "/" * is_folder, in_bytes(r["size"]), r["copies"], r["state"], r["origin"], short(r["digest"]))
            for (name, is_folder), r in sorted(rows.items())
        ]
    print_table(
        ["name", "size", "copies", "state", "origin", "digest"],
        cells,
        right=["size", "copies"],
        spare=["state", "digest", "origin"],
    )


def _meant(directory: Path, glob: str) -> str:
    """Return the glob if it has a wildcard or matches something, else the full name of a path or a suffix."""
    with Client(directory) as client:
        if escape(glob) != glob or next(client.rows("ls", glob=glob + "*" * glob.endswith("/")), None):
            return glob
    found = resolve(directory, glob)
    if found.message:
        print_note(found.message)
    return found.name if found.name.endswith("/") else escape(found.name or glob)


def _is_stream(client: Client, name: str) -> bool:
    rows = list(client.rows("ls", glob=name.rstrip("/") or None))
    return any(row.get("stream") for row in rows)


def _print_contents(client: Client, name: str, as_json: bool) -> None:
    rows = client.rows("contents", name=name)
    if as_json:
        print_json_rows(rows)
        return
    print_table(
        ["path", "size"], [(r["path"] + "/" * (r["type"] == "folder"), in_bytes(r["size"])) for r in rows], ["size"]
    )
