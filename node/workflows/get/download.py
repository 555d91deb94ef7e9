"""The downloads of `spore get`. Each returns the fields to print and the path that it wrote, or raises CommandError."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from node.ipc.client import Client
from node.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, AgentResponseError, CommandError
from node.render.text import plain
from node.workflows.get.folders import save_below, save_folder
from node.workflows.get.incoming import Incoming
from protocol.errors import Code, code_of
from storage.portable.destination import save_file
from storage.portable.errors import DamagedError, DestinationError, FileError

FAILOVER_SECONDS = 60.0  # the cluster declares a node dead well within this time
RETRY_SECONDS = 1.0


def fetch(request: dict[str, Any], output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
    """Download one artifact to `output`, which is "-" for standard output."""
    with Client(directory) as client:
        return _save(Incoming(client, request), output)


def fetch_newest(request: dict[str, Any], output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
    """Download the newest match of a glob, and retry while no holder delivers it.

    A node that has just died counts as a holder for a few more seconds. After that, the agent picks an older match.
    """
    until, warned = time.monotonic() + FAILOVER_SECONDS, False
    while True:
        with Client(directory) as client:
            try:
                incoming = Incoming(client, request)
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


def fetch_below(name: str, output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
    """Download all artifacts below `name`, which ends in "/"."""
    if output == "-":
        raise CommandError(f"{name} is many files; name a new directory for them with -o", EXIT_USAGE)
    target = Path(output or name.rstrip("/").rpartition("/")[2])
    with Client(directory) as client, _as_command_error(target, is_file=False):
        return {"name": name, **save_below(client, name, target)}, target


def _save(incoming: Incoming, output: str | None) -> tuple[dict[str, Any], Path]:
    header = incoming.header
    target = Path(output or header["name"].rpartition("/")[2])
    result = {key: header[key] for key in ("name", "digest", "size", "blake3")}
    with _as_command_error(target, is_file=not header.get("folder")):
        if output == "-":
            sys.stdout.buffer.writelines(incoming.blocks())
            sys.stdout.buffer.flush()
        elif header.get("folder"):
            result["files"] = save_folder(incoming, target)
        else:
            save_file(target, incoming.blocks(), header["mode"])
    return result, target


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
