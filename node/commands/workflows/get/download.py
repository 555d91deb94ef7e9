"""The downloads of `spore get`. Each returns the fields to print and the path that it wrote, or raises CommandError."""

import json
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from glob import escape
from pathlib import Path
from typing import Any

lazy from blake3 import blake3

from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, AgentResponseError, CommandError
from node.base.render.text import print_note, print_warning
from node.commands.workflows.free_space import require_space
from node.commands.workflows.get.resuming import KEPT_BYTES_MIN, KeptFiles, kept_files, note_kept_files
from node.commands.workflows.progress import Position, ProgressLine
from protocol.errors import Code, code_of
from storage.portable.destination import Block, new_folder, save_file, verified, write_file
from storage.portable.errors import ArchiveError, DamagedError, DestinationError, FileError
lazy from protocol.names import is_incomplete
lazy from storage.archive.tree import read_tree, sync_tree
lazy from storage.files import FileLayer
lazy from storage.portable.extract import extract_blocks

FAILOVER_SECONDS = 60.0  # the cluster declares a node dead well within this time
RETRY_SECONDS = 1.0
RESTARTS_MAX = 3  # a writer may replace versions faster than they can be downloaded
PRINTED = ("name", "digest", "size", "blake3", "warning")  # fields of the header
UNREACHED = (Code.UNAVAILABLE, Code.HOLDERS_DOWN)

Fetched = tuple[dict[str, Any], Path]
# Creates a file or directory from the parts of the snapshot that a header names, and returns more fields to print.
SaveSnapshot = Callable[[Path, dict[str, Any], Path], dict[str, Any]]


class _Incoming:
    """A `get` request on a connection of its own, and the header of its response.

    With `is_direct`, the content goes to a disk, so the request asks the agent to send it without staging it. With
    `by_parts` too, the response may name a snapshot instead.
    """

    def __init__(self, directory: Path, request: dict[str, Any], is_direct: bool, by_parts: bool = False) -> None:
        self.directory, self.request = directory, request
        self._ask({"direct": is_direct, "by_parts": is_direct and by_parts})

    def _ask(self, more: dict[str, Any]) -> None:
        self._client = Client(self.directory)
        try:
            self.header: dict[str, Any] = self._client.ask("get", **self.request, **more)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._client.close()

    def printed(self) -> dict[str, Any]:
        """Return the fields of the header that the command prints."""
        return {key: value for key, value in self.header.items() if key in PRINTED}

    def segments(self) -> list[list[Any]]:
        """Read the digests and sizes that follow a header with a `snapshot`, and close the connection."""
        with closing(self):
            return list(json.loads(b"".join(map(bytes, self._client.blocks()))))

    def resume(self, kept: KeptFiles) -> None:
        """Ask again, for the bytes that are not kept. Deletes the kept files if the agent cannot omit them."""
        self.close()
        self._ask({"direct": True, "resume": kept.digest, "skip": kept.ranges})
        if self.header["digest"] != kept.digest:
            raise AgentResponseError(f"{self.header['name']} was replaced; get it again", code=Code.SUPERSEDED)
        if not self.header.get("resumed"):
            kept.clear()

    def blocks(self, kept: KeptFiles | None = None) -> Iterator[Block]:
        """Yield the content. Raises DamagedError after the last block if verification fails."""
        header, hasher = self.header, blake3()
        received = self._client.blocks()
        blocks = self._shown(kept.spliced(received) if kept else received)
        if not header["blake3"] and not header["folder"]:
            return verified(self._hashed(blocks, hasher), dict(header), None)
        is_verified = header.get("verified") and not header.get("resumed")
        return verified(blocks, header, None if is_verified else hasher)

    def _hashed(self, blocks: Iterator[Block], hasher: Any) -> Iterator[Block]:
        """Compute the hash of a file in a directory, which the agent verifies only by chunks."""
        for block in blocks:
            hasher.update(block)
            yield block
        self.header["blake3"] = hasher.hexdigest()

    def _shown(self, blocks: Iterator[Block]) -> Iterator[Block]:
        done = 0
        with ProgressLine(f"get {self.request['name']}") as progress:
            for block in blocks:
                done += len(block)
                progress.show(Position(done, self.header["size"]))
                yield block


def fetch(
    request: dict[str, Any], output: str | None, directory: Path, save_snapshot: SaveSnapshot | None = None
) -> Fetched:
    """Download one artifact to `output`, which is "-" for standard output."""

    def download() -> Fetched:
        incoming = _ask_with_failover(directory, request, output != "-", by_parts=save_snapshot is not None)
        return _save(incoming, output, save_snapshot)

    return download() if output == "-" else _restarting(download)  # standard output cannot be rewound


def _restarting(download: Callable[[], Fetched]) -> Fetched:
    """Start a download again if its holders deleted the version for a newer one."""
    for _ in range(RESTARTS_MAX):
        try:
            return download()
        except AgentResponseError as error:
            if error.code is not Code.SUPERSEDED:
                raise
    return download()


def _ask_with_failover(directory: Path, request: dict[str, Any], is_direct: bool, by_parts: bool) -> _Incoming:
    """Send a request. One for the newest match of a glob is repeated while no node that stores the match responds.

    A node that has just died is considered alive for a few more seconds. After that, the agent picks an older match.
    """
    until = time.monotonic() + FAILOVER_SECONDS
    has_warned = False
    while True:
        try:
            return _Incoming(directory, request, is_direct, by_parts)
        except AgentResponseError as error:
            if not request.get("newest") or error.code is not Code.UNAVAILABLE or time.monotonic() > until:
                raise
            if not has_warned:
                print_note(f"waiting until its holder is back, or known to be down: {error.message}")
        has_warned = True
        time.sleep(RETRY_SECONDS)


def fetch_below(name: str, output: str | None, directory: Path) -> Fetched:
    """Download all artifacts below `name`, which ends in "/"."""
    if output == "-":
        raise CommandError(f"{name} is many files; name a new directory for them with -o", EXIT_USAGE)
    target = Path(output or name.rstrip("/").rpartition("/")[2])

    def download() -> Fetched:
        with Client(directory) as client, _as_command_error(target, is_file=False):
            return {"name": name, **_save_below(client, name, target)}, target

    return _restarting(download)


def is_folder(client: Client, name: str) -> bool:
    """Return whether any artifact is below `name`, which ends in "/". The connection is unusable afterwards."""
    return next(client.rows("ls", glob=f"{escape(name)}*"), None) is not None


def _save(incoming: _Incoming, output: str | None, save_snapshot: SaveSnapshot | None = None) -> Fetched:
    header, files = incoming.header, None
    target = Path(output or header["name"].rpartition("/")[2])
    if "warning" in header:
        print_warning(header["warning"])
    if save_snapshot is not None and "snapshot" in header:
        return _save_parts(incoming, target, save_snapshot)
    with closing(incoming), _as_command_error(target, is_file=not header["folder"]):
        if output == "-":
            sys.stdout.buffer.writelines(incoming.blocks())
            sys.stdout.buffer.flush()
        elif header["size"] < KEPT_BYTES_MIN:
            files = _write(incoming, target, None)
        else:
            with kept_files(target, header["digest"]) as kept:
                files = _write_resumable(incoming, target, kept) if kept else _write(incoming, target, None)
    result = incoming.printed()
    return result if files is None else result | {"files": files}, target


def _save_parts(incoming: _Incoming, target: Path, save_snapshot: SaveSnapshot) -> Fetched:
    """Assemble a snapshot. If a part is out of reach, ask for its content, for which the agent tries older versions."""
    try:
        header = incoming.header | {"segments": incoming.segments()}
        with _as_command_error(target, is_file=not header["folder"]):
            facts = save_snapshot(incoming.directory, header, target)
    except AgentResponseError as error:
        if error.code not in UNREACHED:
            raise
        return _save(_Incoming(incoming.directory, incoming.request, is_direct=True), str(target))
    return incoming.printed() | facts, target


def _write_resumable(incoming: _Incoming, target: Path, kept: KeptFiles) -> int | None:
    """Continue an interrupted download. If its bytes turn out to be damaged, download everything again."""
    if kept.ranges:
        incoming.resume(kept)
    while True:
        is_resumed = bool(kept.ranges)
        try:
            return _write(incoming, target, kept)
        except DamagedError, ArchiveError:
            kept.clear()
            if not is_resumed:
                raise
        except (AgentResponseError, OSError, KeyboardInterrupt) as error:
            if getattr(error, "code", None) is not Code.SUPERSEDED and kept.has_files():
                note_kept_files(kept.folder)
            raise
        incoming.resume(kept)


def _write(incoming: _Incoming, target: Path, kept: KeptFiles | None) -> int | None:
    """Write a file, or a directory, and then return its number of files."""
    header = incoming.header
    require_space(target.parent, header["size"] - (kept.size_bytes if kept else 0), header["name"])
    if header["folder"]:
        return _save_folder(incoming, target, kept)
    save_file(target, incoming.blocks(kept), header["mode"], write=kept.write_file if kept else write_file)
    return None


def _save_folder(incoming: _Incoming, target: Path, kept: KeptFiles | None = None) -> int:
    """Extract a directory artifact while it arrives, and return the number of files."""
    if kept is None:
        with new_folder(target, sync_folder) as folder:
            return extract_blocks(incoming.blocks(), folder)
    with new_folder(target, sync_folder, kept.tree) as folder:
        files = extract_blocks(incoming.blocks(kept), folder, kept.write_member)
        kept.finish()
    return files


def _save_below(client: Client, prefix: str, target: Path) -> dict[str, Any]:
    """Download the newest version of each artifact below `prefix`, except conflict copies and incomplete checkpoints.

    Returns the number of files and their size.
    """
    with new_folder(target, sync_folder) as folder:
        names = {  # if a file and a directory share a name, the agent sends the newer one
            row["name"]
            for row in client.rows("ls", glob=f"{escape(prefix)}*")
            if row["state"] == "live" and not _is_conflict_copy(row) and not is_incomplete(row["name"])
        }
        if not names:
            raise CommandError(f"there is no artifact below {prefix}; `spore ls` lists them", code=Code.NOT_FOUND)
        files = size = 0
        for name in sorted(names):
            path = folder / name.removeprefix(prefix)
            path.parent.mkdir(parents=True, exist_ok=True)
            with closing(_Incoming(client.directory, {"name": name}, is_direct=False)) as incoming:
                size += incoming.header["size"]
                if incoming.header["folder"]:
                    files += _save_folder(incoming, path)
                else:
                    write_file(path, incoming.blocks(), incoming.header["mode"])
                    files += 1
    return {"files": files, "size": size}


def _is_conflict_copy(row: dict[str, Any]) -> bool:
    """Whether a version has lost a conflict. `NAME~<time>` has not: it has the rows of a database before its reset."""
    return bool(row["set_apart_from"]) and not re.search(r"~\d{8}T\d{6}Z", row["name"])


def sync_folder(folder: Path) -> None:
    """Make a directory durable with one `syncfs` where that is reliable, which is faster than an fsync per file."""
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
