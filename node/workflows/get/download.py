"""The downloads of `spore get`. Each returns the fields to print and the path that it wrote, or raises CommandError."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from glob import escape
from pathlib import Path
from typing import Any, TypeVar

from node.ipc.client import Client
from node.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, AgentResponseError, CommandError
from node.render.text import plain
from node.workflows.progress import Position, ProgressLine
from protocol.errors import Code, code_of
from storage.portable.destination import Block, new_folder, save_file, verified, write_file
from storage.portable.errors import DamagedError, DestinationError, FileError

FAILOVER_SECONDS = 60.0  # the cluster declares a node dead well within this time
RETRY_SECONDS = 1.0
RESTARTS_MAX = 3  # a writer may replace versions faster than they can be downloaded

Asked = TypeVar("Asked")
Download = Callable[[Asked, str | None, Path], tuple[dict[str, Any], Path]]


class _Incoming:
    """Sends a `get` request and reads the header of its response."""

    def __init__(self, client: Client, request: dict[str, Any]) -> None:
        self._client, self._name = client, request["name"]
        self.header: dict[str, Any] = client.ask("get", **request)

    def blocks(self) -> Iterator[Block]:
        """Yield the content. Raises DamagedError after the last block if verification fails."""
        from blake3 import blake3

        return verified(self._received(), self.header, blake3())

    def _received(self) -> Iterator[bytes]:
        progress, done = ProgressLine(f"get {self._name}"), 0
        try:
            while "bytes" in (line := self._client.receive()):
                block = self._client.read_block(line["bytes"])
                done += len(block)
                progress.show(Position(done, self.header["size"]))
                yield block
        finally:
            progress.clear()


def _restarting(download: Download[Asked]) -> Download[Asked]:
    """Start a download again if its holders deleted the version for a newer one. Standard output cannot be rewound."""

    @wraps(download)
    def restarting(asked: Asked, output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
        for _ in range(0 if output == "-" else RESTARTS_MAX):
            try:
                return download(asked, output, directory)
            except AgentResponseError as error:
                if error.code is not Code.SUPERSEDED:
                    raise
        return download(asked, output, directory)

    return restarting


@_restarting
def fetch(request: dict[str, Any], output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
    """Download one artifact to `output`, which is "-" for standard output."""
    with Client(directory) as client:
        return _save(_Incoming(client, request), output)


@_restarting
def fetch_newest(request: dict[str, Any], output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
    """Download the newest match of a glob, and retry while no node that stores it responds.

    A node that has just died is considered alive for a few more seconds. After that, the agent picks an older match.
    """
    until, warned = time.monotonic() + FAILOVER_SECONDS, False
    while True:
        with Client(directory) as client:
            try:
                incoming = _Incoming(client, request)
            except AgentResponseError as error:
                if error.code is not Code.UNAVAILABLE or time.monotonic() > until:
                    raise
                if not warned:
                    notice = f"waiting until its holder is back, or known to be down: {plain(error.message)}"
                    print(f"spore: {notice}", file=sys.stderr)
            else:
                return _save(incoming, output)
        warned = True
        time.sleep(RETRY_SECONDS)


@_restarting
def fetch_below(name: str, output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
    """Download all artifacts below `name`, which ends in "/"."""
    if output == "-":
        raise CommandError(f"{name} is many files; name a new directory for them with -o", EXIT_USAGE)
    target = Path(output or name.rstrip("/").rpartition("/")[2])
    with Client(directory) as client, _as_command_error(target, is_file=False):
        return {"name": name, **_save_below(client, name, target)}, target


def is_folder(client: Client, name: str) -> bool:
    """Return whether any artifact is below `name`, which ends in "/". The connection is unusable afterwards."""
    return next(client.rows("ls", glob=f"{escape(name)}*"), None) is not None


def _save(incoming: _Incoming, output: str | None) -> tuple[dict[str, Any], Path]:
    header = incoming.header
    target = Path(output or header["name"].rpartition("/")[2])
    result = {key: value for key, value in header.items() if key in ("name", "digest", "size", "blake3", "warning")}
    if "warning" in header:
        print(f"spore: warning: {plain(header['warning'])}", file=sys.stderr)
    with _as_command_error(target, is_file=not header.get("folder")):
        if output == "-":
            sys.stdout.buffer.writelines(incoming.blocks())
            sys.stdout.buffer.flush()
        elif header.get("folder"):
            result["files"] = _save_folder(incoming, target)
        else:
            save_file(target, incoming.blocks(), header["mode"])
    return result, target


def _save_folder(incoming: _Incoming, target: Path) -> int:
    """Extract a directory artifact while it arrives, and return the number of files."""
    from storage.portable.extract import extract_blocks

    with new_folder(target, _sync_tree) as folder:
        return extract_blocks(incoming.blocks(), folder)


def _save_below(client: Client, prefix: str, target: Path) -> dict[str, Any]:
    """Download the newest version of each artifact below `prefix`, except conflict copies and incomplete checkpoints.

    Returns the number of files and their size.
    """
    from protocol.names import is_incomplete

    with new_folder(target, _sync_tree) as folder:
        names = {  # if a file and a directory share a name, the agent sends the newer one
            row["name"]
            for row in client.rows("ls", glob=f"{escape(prefix)}*")
            if row["state"] == "live" and not row.get("set_apart_from") and not is_incomplete(row["name"])
        }
        if not names:
            raise CommandError(f"there is no artifact below {prefix}; `spore ls` lists them", code=Code.NOT_FOUND)
        files = size = 0
        for name in sorted(names):
            path, incoming = folder / name.removeprefix(prefix), _Incoming(client, {"name": name})
            path.parent.mkdir(parents=True, exist_ok=True)
            size += incoming.header["size"]
            if incoming.header.get("folder"):
                files += _save_folder(incoming, path)
            else:
                write_file(path, incoming.blocks(), incoming.header["mode"])
                files += 1
    return {"files": files, "size": size}


def _sync_tree(folder: Path) -> None:
    """Make a directory durable with one `syncfs` where that is reliable, which is faster than an fsync per file."""
    from storage.archive.tree import read_tree, sync_tree
    from storage.files import FileLayer

    sync_tree(FileLayer(), folder, read_tree(folder).listing)


@contextmanager
def _as_command_error(target: Path, is_file: bool) -> Iterator[None]:
    try:
        yield
    except FileError as error:
        option = " with -o" if isinstance(error, DestinationError) else ""
        option += ", or redirect the output of -o -" if error.code == Code.UNSUPPORTED_FILE else ""
        exit_code = EXIT_NOT_ACHIEVED if isinstance(error, DamagedError) else EXIT_USAGE
        raise CommandError(f"{error}{option}", exit_code, code=Code(error.code)) from error
    except BrokenPipeError:
        raise
    except OSError as error:
        bad_path = is_file and error.filename and not error.filename2  # `open` failed, not a write or the rename
        raise CommandError(
            f"{target} cannot be written ({error.strerror or error}); "
            f"{'name' if bad_path else 'free disk space, or name'} another path with -o",
            EXIT_USAGE if bad_path else EXIT_NOT_ACHIEVED,
            code=code_of(error),
        ) from error
