"""Warns of the git-ignored files that look like secrets, and that a guest would get by restoring a directory."""

from __future__ import annotations

import os
import re
import time
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from node.base.files.exclusions import IGNORE_FILE, Scope, included_entries
from node.base.ipc.address import default_folder
from node.base.ipc.client import Client
from node.capture.watch.registry import FILE_NAME, read_registrations
from node.commands.restore.source import Source
from node.config import load_fleet
from node.external.mirror.ignore_rules import is_git_ignored
from protocol import shell
from protocol.errors import SporeError
from protocol.scope import Access, GuestScope

SEARCH_SECONDS = 2.0  # for a directory, and again for its snapshots; secrets are usually near the top
SNAPSHOT_FILES_MAX = 100_000  # a larger listing takes seconds to load
NAMED_MAX = 50
_SECRET = re.compile(
    r"(?:^|[/._-])(?:secrets?|credentials?|creds|passw(?:or)?ds?|(?:api|access|private|deploy|ssh)[_-]?keys?"
    r"|service[_-]?account|kubeconfig|id_(?:rsa|dsa|ecdsa|ed25519))(?:$|[/._-])"
    r"|(?:^|[/._-])(?:token|keys?|env|auth)(?:\.(?:txt|json|ya?ml|toml|ini|sh|local))?$"
    r"|\.(?:pfx|ppk|p8|jks|keystore|kdbx|tfvars|tfstate|ovpn|pgpass|htpasswd|s3cfg|boto)$|rclone\.conf$|(?:^|/)\.env[_-]",
    re.IGNORECASE,
)


def warnings_for_token(directory: Path, scope: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines about all watched directories that a new token may read. The agent need not run."""
    roots: dict[str, str] = {}
    with suppress(SporeError, OSError), Client(directory) as client:
        inputs = _access(directory, scope["read"])  # the write scope has the guests' own runs
        roots = {row["name"]: "" for row in client.ask("watches") if inputs.may_read(f"watch/{row['name']}")}
    with suppress(SporeError, OSError):
        access = _access(directory, scope["read"] + scope["write"])
        for each in read_registrations(directory / FILE_NAME):
            if each.active and access.may_read(f"watch/{each.name}"):
                roots[each.name] = each.path
    for name, root in roots.items():
        yield from _warnings(directory, name, root)


def warnings_for_watch(directory: Path, name: str, root: str) -> Iterator[str]:
    """Yield the lines about a new watch, unless no guest may read it. Only an issuer knows that."""
    with suppress(SporeError, OSError), Client(directory) as client:
        patterns = []
        for row in client.ask("tokens"):
            if row["guest"] and (row["state"] == "valid" or row["nodes"]):  # guests outlive their token
                patterns += row["guest"]["read"] + row["guest"]["write"]
        if not _access(directory, patterns).may_read(f"watch/{name}"):
            return
    yield from _warnings(directory, name, root)


def _access(directory: Path, patterns: list[str]) -> Access:
    return Access("", GuestScope(tuple(patterns)), load_fleet(directory))


def _warnings(directory: Path, name: str, root: str) -> Iterator[str]:
    """`root` is empty for a directory that is not watched here. All its files then count as git-ignored."""
    found: set[str] = set()
    if root and not _search_directory(root, found):
        yield f"{root} is large, so only its upper levels were searched for secrets"
    with suppress(SporeError, OSError):
        _search_snapshots(directory, name, found)
    secrets = [path for path in found if not root or is_git_ignored(f"{root}/{path}")]
    if not secrets:
        return
    named = sorted(secrets, key=lambda path: (path.count("/"), path))[:NAMED_MAX]
    more = ", and more" if secrets[NAMED_MAX:] else ""
    yield f"warning: a guest that may read {name} gets these likely secrets: {', '.join(named)}{more}"
    yield f"to exclude them and erase all earlier snapshots of {name}, run this where it is watched:"
    rules = ["/" + re.sub(r"[\\*?\[ ]", r"\\\g<0>", path) for path in named]
    folder = root or "DIRECTORY"
    append = shell.command("printf", r"%s\n", "", *rules)
    yield f"  {append} >>{shell.command(folder)}/{IGNORE_FILE}"
    is_usual = not root or directory == default_folder()
    option = () if is_usual else ("--dir", directory)
    for words in (
        ("unwatch", name),
        ("rm", f"watch/{name}", "--purge", "--run-inputs", "--yes"),
        ("watch", folder, "--name", name),
    ):
        yield "  " + shell.command("spore", *words, *option)
    yield "unfinished runs then need --newest-inputs; replace the secrets that a guest has had"


def _search_directory(root: str, found: set[str]) -> bool:
    """Add the likely secrets that the next snapshot would have, level by level. Returns whether the time sufficed."""
    until = time.monotonic() + SEARCH_SECONDS
    folders: deque[tuple[str, Scope]] = deque([("", ())])
    while folders and time.monotonic() < until:
        with suppress(OSError):
            for path, entry, scope in included_entries(root, *folders.popleft(), _matters):
                if entry.is_dir(follow_symlinks=False):
                    folders.append((path, scope))
                elif entry.is_file(follow_symlinks=False):
                    found.add(path)
    return not folders


def _matters(path: str, entry: os.DirEntry[str]) -> bool:
    return entry.is_dir(follow_symlinks=False) or _SECRET.search(path) is not None


def _search_snapshots(directory: Path, name: str, found: set[str]) -> None:
    """Add the likely secrets of the kept snapshots, which a later exclusion or deletion does not change."""
    until = time.monotonic() + SEARCH_SECONDS
    with Client(directory) as client:
        rows = client.ask("snapshots", name=name)
    for row in rows:
        if row["files"] <= SNAPSHOT_FILES_MAX and time.monotonic() < until:
            entries = Source(directory, name, row["snapshot"]).listing().below()
            found.update(entry.path for entry in entries if entry.type == "f" and _SECRET.search(entry.path))
