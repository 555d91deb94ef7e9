"""`spore get`: download and verify an artifact, and rename it into place atomically."""

import os
from pathlib import Path
from typing import Any

import click

from node.base.ipc.client import Client, ask
from node.base.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.base.render.text import (
    counted,
    in_bytes,
    plain,
    print_json,
    print_note,
    print_plain,
    print_result,
    print_warning,
)
from node.cli.cmd.restore import parse_moment
from node.cli.options import command
from node.commands.workflows.resolution import resolve, takes_short_names
from protocol import shell
from protocol.errors import Code
from storage import presence
lazy from node.commands.restore import LocalPolicy, SnapshotChoice, restore
lazy from node.commands.restore.artifacts import save_snapshot
lazy from node.commands.workflows.get.download import fetch, fetch_below, is_folder
lazy from storage.snapshots.entries import RESTORING

STALE_FILES = (
    "this includes files that their writer has since deleted; to get a directory back exactly as it was, protect it "
    "with `spore watch` and use `spore restore`"
)


# JSON: Downloaded
# JSON with `--here`: Here
@command("spore get model/best.pth", "spore get --newest 'checkpoint/run7/*' -o resume")
@click.argument("name")
@click.option("-o", "--output", metavar="PATH", help="Output path, or - for stdout (default: NAME's last part).")
@click.option(
    "--here", is_flag=True, help="Store it in this node's root and keep it updated. Your file there is set aside."
)
@click.option("--newest", is_flag=True, help="Treat NAME as a glob (quote it) and get the newest match.")
@click.option("--version", metavar="V", default="", help="Get an older version, as listed by `spore versions`.")
@click.option("--at", metavar="TIME", help="Get the state at a time, such as '2026-03-01 14:30', or 10m for 10m ago.")
@takes_short_names()
def get(
    name: str,
    output: str | None,
    here: bool,
    newest: bool,
    version: str,
    at: str | None,
    directory: Path,
    as_json: bool,
) -> None:
    """Download an artifact from any node that stores it.

    The file or directory appears under its name only after every byte is verified and on disk. NAME may be a file
    inside a directory artifact. If NAME ends in "/", everything below it is downloaded.
    """
    if (at is not None or newest) and (here or version):
        option = "--newest" if at is None else "--at"
        raise CommandError(f"{option} cannot be combined with --here or --version", EXIT_USAGE)
    if here:
        if version:
            raise CommandError("--here follows the newest version; use -o to get an older one", EXIT_USAGE)
        _take_path(name, output, directory, as_json)
        return
    if (
        name.startswith("watch/")
        and not newest
        and (found := resolve(directory, name)).stream
        and found.match == "name"
    ):
        _restore(found.name, output, version, directory, as_json)
        return
    moment = None if at is None else max(1.0, parse_moment(at) or 0)
    asked = {"name": name, "version": version, "newest": newest, "at": moment}
    try:
        facts, target = fetch(asked, output, directory, _save_snapshot)
    except AgentResponseError:
        with Client(directory) as client:
            if version or newest or at or not is_folder(client, f"{name.rstrip('/')}/"):
                raise
        if not name.endswith("/"):
            remedy = shell.command("spore", "get", f"{name}/")
            message = f"{name} is a directory; `{remedy}` downloads its contents"
            raise CommandError(message, code=Code.INVALID_NAME) from None
        facts, target = fetch_below(name, output, directory)
        print_note(STALE_FILES)
    if output != "-":
        _print_download(facts, target, as_json, f": {plain(facts['name'])}" if newest else "")


def _print_download(facts: dict[str, Any], target: Path, as_json: bool, chosen: str = "") -> None:
    if as_json:
        print_json(facts | {"path": str(target)})
    else:
        files = f"{counted(facts['files'], 'file')}, " if "files" in facts else ""
        print(f"{target}  {files}{in_bytes(facts['size'])}, verified{chosen}")


def _save_snapshot(directory: Path, header: dict[str, Any], target: Path) -> dict[str, Any]:
    """Call `save_snapshot`. Passing that function itself would import it, and slow down every other `get`."""
    return save_snapshot(directory, header, target)


def _restore(name: str, output: str | None, version: str, directory: Path, as_json: bool) -> None:
    """Restore the newest snapshot of a watched directory. Like any `get` of a directory, it changes no existing one."""
    remedy = shell.command("spore", "restore", name.partition("/")[2])
    target, advice = Path(output or name.rpartition("/")[2]), f"`{remedy}`"
    if version:
        raise CommandError(f"{name} is a watched directory; {advice} with --at gets an older snapshot", EXIT_USAGE)
    if output == "-":
        raise CommandError(f"{name} is many files; name a new directory for them with -o", EXIT_USAGE)
    if os.path.lexists(target) and not (presence.is_dir(target) and set(os.listdir(target)) <= {RESTORING}):
        message = f"{target} already exists; name a new directory with -o, or update it with {advice}"
        raise CommandError(message, EXIT_USAGE, code=Code.CONFLICT)
    done = restore(
        directory, name, target, SnapshotChoice(salvage=True), LocalPolicy(records=directory), warn=print_warning
    )
    done.require_whole(print_warning)
    _print_download({"name": name, "snapshot": done.snapshot, "size": done.bytes, "files": done.files}, target, as_json)


def _take_path(name: str, output: str | None, directory: Path, as_json: bool) -> None:
    if output:
        raise CommandError("--here takes the path from the artifact's name; omit -o", EXIT_USAGE)
    facts = ask(directory, "here", name=name)
    print_result(facts, as_json, f"{facts['path']}  {in_bytes(facts['size'])}; newer versions will replace it")
    if facts["set_aside"] and not as_json:
        print_plain(f"your own file is kept as {facts['set_aside']}")
