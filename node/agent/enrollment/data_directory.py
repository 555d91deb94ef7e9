"""Checks that an agent can run in a data directory, and chooses another default where the home directory cannot serve.

The substitute is below /var/tmp or /tmp. The system may empty those, so it never holds a persistent node.
"""

import os
import socket
import sqlite3
import sys
import tempfile
from contextlib import closing, suppress
from pathlib import Path

from node.base.host.atomic_files import FOLDER_MODE, open_to_others, replace_file
from node.base.ipc.address import SOCKET_NAME, address_of, default_folder, is_own_folder, substitute_folders
from protocol.errors import Code, Reason, code_of
from storage.mounts import network_file_system
from storage.portable.file_locks import take_lock

_SIGNS_OF_USE = ("identity", "runs", SOCKET_NAME)
_TEMPORARY = Reason(Code.INVALID_CONFIG, "is temporary, and this node would be persistent")


def choose_default_folder() -> Path:
    """Return the default data directory for an ephemeral node. `default_folder` finds it from then on."""
    usual = default_folder()
    is_in_use = any(os.path.exists(usual / name) for name in _SIGNS_OF_USE)
    if _is_substitute(usual) or (is_in_use and not network_file_system(usual)):
        return usual  # a passing fault, such as a full disk, must not hide a node's data
    if problem := _probe(usual):
        for substitute in substitute_folders():
            if _probe(substitute.parent):
                continue
            with suppress(OSError):
                substitute.mkdir(FOLDER_MODE)
            if is_own_folder(substitute):
                print(f"spore: {usual} {problem}; using the data directory {substitute}", file=sys.stderr)
                return substitute
    return usual


def why_unusable(directory: Path, is_ephemeral: bool) -> Reason | None:
    """Return why a node cannot have this data directory, and what to do."""
    problem = _TEMPORARY if not is_ephemeral and _is_substitute(directory) else _probe(directory)
    if problem is None:
        return None
    return Reason(problem.code, f"{directory} {problem}; set SPORE_DIR to a directory of yours on a local disk")


def _is_substitute(directory: Path) -> bool:
    return any(map(directory.is_relative_to, substitute_folders()))


def _probe(directory: Path) -> Reason | None:
    """Try what an agent does, in the directory or its nearest existing parent. Return the problem, if any."""
    if network := network_file_system(directory):  # its locks and syncs fail too rarely for a probe to notice
        return Reason(Code.INVALID_CONFIG, f"is on a network file system ({network})")
    existing = next(filter(os.path.lexists, (directory, *directory.parents)))
    problem = "cannot be written"
    try:
        with tempfile.TemporaryDirectory(prefix=".spore-probe-", dir=existing, ignore_cleanup_errors=True) as name:
            scratch = Path(name)
            problem = "cannot hold a private key"
            replace_file(scratch / "key", b"key")
            if open_to_others(scratch / "key"):
                return Reason(Code.INVALID_CONFIG, f"{problem} (it ignores file modes)")
            problem = "cannot hold a lock or a socket"
            if lock := take_lock(scratch / "lock"):
                lock.close()
            with socket.socket(socket.AF_UNIX) as sock, address_of(scratch / SOCKET_NAME) as address:
                sock.bind(address)
            problem = "cannot hold a database"
            with closing(sqlite3.connect(scratch / "database")) as database:
                database.executescript("PRAGMA synchronous=OFF; PRAGMA journal_mode=WAL; CREATE TABLE probe (x)")
    except (OSError, sqlite3.Error) as error:
        code = code_of(error) if isinstance(error, OSError) else Code.MANIFEST_ERROR
        return Reason(code, f"{problem} ({getattr(error, 'strerror', error)})")
    return None
