"""Selects the artifacts that `spore rm` deletes, and deletes a selection in batches."""

import json
from collections.abc import Iterator
from glob import escape
from itertools import batched

from node.base.ipc.address import LINE_BYTES_MAX
from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.base.render.text import Fields
from protocol import shell
from storage.portable.batching import batches

ERASED_AT_ONCE = LINE_BYTES_MAX // 4096  # names of the greatest length fit into one request


def select_matches(client: Client, pattern: str) -> list[Fields]:
    """Return the artifacts that `pattern` selects as a glob or a prefix."""
    try:
        return [row for row in client.rows("matching", pattern=pattern) if row["match"] != "name"]
    except AgentResponseError:  # the pattern is not valid
        return []


def select_named(client: Client, name: str) -> list[Fields]:
    """Return the artifacts that have exactly this name."""
    try:
        return [row for row in client.rows("ls", glob=escape(name.rstrip("/")) or "/") if row["state"] == "live"]
    except AgentResponseError:  # the name is not a valid pattern
        return []


def select_expired(client: Client, glob: str, older_seconds: float) -> tuple[list[Fields], list[str]]:
    """Return the expired artifacts, and the names that are kept as the newest checkpoint of their series."""
    rows = list(client.rows("matching", pattern=glob, older_seconds=older_seconds))
    return [row for row in rows if row["match"] == "glob"], [row["name"] for row in rows if row["match"] != "glob"]


def select_version(client: Client, name: str, version: str) -> Fields:
    """Return the one version of `name` whose digest starts with `version`."""
    rows = [row for row in client.ask("versions", name=name) if row["digest"].startswith(version.lower())]
    if len({row["digest"] for row in rows}) != 1:
        listing = shell.command("spore", "versions", name)
        raise CommandError(f"{version} does not identify one version; see `{listing}`", EXIT_USAGE)
    return {**rows[0], "folder": False}


def remove_listed(client: Client, selected: list[Fields], **options: bool) -> Fields:
    """Delete exactly the listed versions: a name that was written after the listing is kept."""
    total: Fields = {"removed": 0, "refused": []}
    for page in _pages(selected):
        facts = client.ask("rm_listed", artifacts=page, **options)
        total["removed"] += facts["removed"]
        total["refused"] += facts["refused"]
    return total


def select_purged(client: Client, pattern: str) -> tuple[list[Fields], list[str]]:
    """Return the artifacts to delete, and the names to erase, which include those that are deleted already."""
    client.ask("erase", names=[])  # an agent that cannot erase refuses before anything is deleted
    live = list(client.rows("matching", pattern=pattern))
    names = {row["name"] for row in (*live, *client.rows("trash", pattern=pattern)) if "name" in row}
    exact = pattern.removesuffix("/")
    if exact in names or not names:  # only a backup or a node's retired snapshots may have it
        return [row for row in live if row["name"] == exact], [exact]
    return live, sorted(names)


def purge(client: Client, live: list[Fields], names: list[str], inputs: bool) -> Fields:
    """Delete and erase the result of `select_purged`, and return it as `Purged`."""
    facts = remove_listed(client, live, inputs=inputs)
    refused = {row["name"] for row in facts["refused"]}
    purged = [name for name in names if name not in refused]
    remaining: Fields = {}
    for batch in batched(purged, ERASED_AT_ONCE, strict=False):
        remaining |= {row["name"]: row for row in client.ask("erase", names=batch)}
    return facts | {"purged": purged, "remaining": list(remaining.values())}


def _pages(selected: list[Fields]) -> Iterator[list[list[object]]]:
    """Split the list into requests that fit the socket's line limit."""
    entries = ([row["name"], row["digest"], row["folder"]] for row in selected)
    return batches(entries, lambda entry: len(json.dumps(entry)), LINE_BYTES_MAX // 2)
