"""`spore verify`: check the stored data, or rebuild the manifest."""

from pathlib import Path
from typing import Any

import click

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.base.render.text import counted, in_bytes, moment, print_facts, print_json, print_table, short, yes
from node.cli.options import command
from node.cli.stores import store_option, view_of
from node.commands.workflows.progress import stream_result
from protocol import shell
from protocol.errors import Code
lazy from node.commands.without_agent.check import check
lazy from node.commands.workflows.offline import rebuild_manifest


# JSON: VerifyResult
# JSON with `--rebuild`: RebuiltManifest
@command("spore verify", wide=True)
@click.option(
    "--rebuild", is_flag=True, help="Rebuild the manifest from the WAL, files and peers. Stop the agent first."
)
@store_option
def verify(rebuild: bool, stores: tuple[Path, ...], directory: Path, as_json: bool) -> None:
    """Verify the checksums of all data on this node.

    Damaged files are quarantined and fetched again from a good copy. Exits 1 if any file was damaged. With --store,
    nothing is changed, and every stored name is listed.
    """
    if stores:
        if rebuild:
            raise CommandError("--store only reads; leave --rebuild out", EXIT_USAGE)
        _verify_stores(stores, as_json)
        return
    if rebuild:
        _rebuild(directory, as_json)
        return
    result = stream_result(directory, "verify", "verify")
    print_facts(result, as_json, _print_verified)
    if result["damaged"]:
        found = counted(len(result["damaged"]), "damaged file")
        raise CommandError(f"{found} quarantined and being fetched again; see `spore risk`", code=Code.DATA_DAMAGED)


def _verify_stores(stores: tuple[Path, ...], as_json: bool) -> None:
    store = view_of(stores)
    result = check(store)
    print_facts(result, as_json, _print_stored)
    if result["damaged"]:
        found = counted(len(result["damaged"]), "file")
        raise CommandError(f"{found} damaged or missing; `spore restore` returns the rest", code=Code.DATA_DAMAGED)
    if not all(row["whole"] for row in result["stored"]):
        message = "some names lack parts; add the roots of their other holders with --store"
        raise CommandError(message, code=Code.FILE_MISSING)
    if plain := store.reader.plain_objects():
        unverified = f"{counted(len(plain), 'plain object')} not verified, such as {min(plain)}"
        message = f"{unverified}, because a download has no checksums; use them as ordinary files, or adopt the URL"
        raise CommandError(message, code=Code.UNSUPPORTED_FILE)


def _print_stored(result: dict[str, Any]) -> None:
    rows = [(row["name"], moment(row["time"]), yes(row["whole"])) for row in result["stored"]]
    print_table(["name", "time", "whole"], rows)
    _print_verified(result)


def _print_verified(result: dict[str, Any]) -> None:
    print(f"{counted(result['checked'], 'file')}, {in_bytes(result['bytes'])}, checked")
    if result["damaged"]:
        rows = [(found["path"], short(found["digest"]), found["problem"]) for found in result["damaged"]]
        print_table(["damaged", "digest", "problem"], rows)


def _rebuild(directory: Path, as_json: bool) -> None:
    manifest = directory / "manifest.db"
    aside = rebuild_manifest(manifest)
    if as_json:
        print_json({"manifest": str(manifest), "aside": None if aside is None else str(aside)})
        return
    if aside is not None:
        print(f"the old manifest was moved to {aside}")
    start = shell.command("spore", "start", directory)
    print(f"start the agent: it fills the new manifest from WAL, files and peers (`{start}`)")
