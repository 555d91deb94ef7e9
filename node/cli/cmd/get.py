"""`spore get`: an artifact's bytes, verified, under their final name or not at all."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from node.cli.options import folder_option, json_option
from node.ipc.client import Client
from node.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.render.text import counted, in_bytes, plain, print_json


@click.command()
@click.argument("name")
@click.option("-o", "--output", metavar="PATH", help="Where to (default: the name's last part, here); - is stdout.")
@click.option(
    "--here", is_flag=True, help="Under its path in this node's root, from now on; your own file there is set aside."
)
@click.option("--newest", is_flag=True, help="NAME is a glob (quote it): of what matches, the last one written.")
@click.option("--version", metavar="V", default="", help="An older version, as `spore versions NAME` names it.")
@folder_option
@json_option
def get(name: str, output: str | None, here: bool, newest: bool, version: str, directory: Path, as_json: bool) -> None:
    """Fetch an artifact, from here or from any holder.

    A file appears under its name once every byte is verified and on the disk, and so does a folder, whole. NAME may be
    a file in a folder; with a "/" at its end it is all that lies below a name.
    """
    from node.workflows.get.download import fetch, fetch_below, fetch_newest
    from node.workflows.get.folders import is_folder

    if newest and (here or version):
        raise CommandError("--newest finds a name by itself; leave out --here and --version", EXIT_USAGE)
    if here:
        if version:
            raise CommandError("--here follows the newest version; take an older one with -o", EXIT_USAGE)
        _take_path(name, output, directory, as_json)
        return
    # What is not asked for is left out: an older agent does not know it.
    asked: dict[str, Any] = {
        "name": name,
        **({"version": version} if version else {}),
        **({"newest": True} if newest else {}),
    }
    try:
        facts, target = (fetch_newest if newest else fetch)(asked, output, directory)
    except AgentResponseError:
        with Client(directory) as client:
            if version or newest or not is_folder(client, f"{name.rstrip('/')}/"):
                raise
        if not name.endswith("/"):
            raise CommandError(f"{name} is a folder; `spore get {name}/` fetches all that lies in it") from None
        facts, target = fetch_below(name, output, directory)
    if output == "-":
        return
    if as_json:
        print_json(facts | {"path": str(target)})
    else:
        files = f"{counted(facts['files'], 'file')}, " if "files" in facts else ""
        chosen = f": {plain(facts['name'])}" if newest else ""
        print(f"{target}  {files}{in_bytes(facts['size'])}, verified{chosen}")


def _take_path(name: str, output: str | None, directory: Path, as_json: bool) -> None:
    if output:
        raise CommandError("--here has a path of its own: the one that the name stands for; leave -o out", EXIT_USAGE)
    with Client(directory) as client:
        facts = client.ask("here", name=name)
    if as_json:
        print_json(facts)
        return
    print(f"{plain(facts['path'])}  {in_bytes(facts['size'])}, and every newer version from now on")
    if facts["set_aside"]:
        print(f"your own file is kept as {plain(facts['set_aside'])}")
