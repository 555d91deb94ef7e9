"""Derives the meta fields of a put from its source file, and refuses a put that would replace an unrelated file.

An example is `runB/results.npz` replacing `runA/results.npz`. A client sends the absolute source path, percent-encoded,
in the meta field `source`. The record stores only a short hash of the path, so its size is fixed and other nodes do not
learn the path.
"""

import json
import os
from hashlib import blake2b
from pathlib import Path
from urllib.parse import unquote_to_bytes

from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.interface import PutRequest
from protocol.errors import Code
from protocol.names import called, is_folder
from protocol.replication.user_files import PUT_FROM_ROOT_MARK
from protocol.retention.space.rotation import LISTED_DIRECTORY, ON_DISK, ON_DISK_MAX
from protocol.values import MODIFIED, NO_DIGEST, ROTATED_MARK, Digest, Record, State, number_in, text_in
from protocol.wire.fields import as_meta
from storage import presence
from storage.archive.tree import read_tree
from storage.blobstore.access import CLOSED_META, real_root, umask_meta

SOURCE_FIELD = "source"
DEFAULT_NAME_MARK = ("default_name", 1)  # the user has not chosen the name, so an unrelated file may have it

Meta = tuple[tuple[str, str | int], ...]


def sent_meta(request: PutRequest) -> Meta:
    """Parse all meta fields of a put. Raises ValueError and RecursionError."""
    return as_meta(json.loads(request.meta or "[]"))


def stated_meta(request: PutRequest) -> Meta:
    """Return the metadata for the mtime and checkpoint rotation that the client sent with a put. Raises ApiError."""
    try:
        stated = sent_meta(request)
    except (ValueError, RecursionError) as error:
        raise ApiError(f"put: 'meta' is not a list of fields: {error}", EXIT_USAGE) from error
    modified = number_in(stated, MODIFIED)
    times = () if modified is None else ((MODIFIED, modified),)
    numbers, directory = text_in(stated, ON_DISK), directory_hash(stated_source(request))
    listing = ((ON_DISK, numbers), (LISTED_DIRECTORY, directory))
    rotated = (ROTATED_MARK, *listing) if directory and 0 < len(numbers.encode()) <= ON_DISK_MAX else (ROTATED_MARK,)
    return times + rotated * (ROTATED_MARK in stated)


def put_meta(root: Path, source: Path, name: str, per_node: bool) -> Meta:
    """Return a put's metadata: the umask for its replicas, and a flag if the source is at the artifact's own path.

    Blocks on the file system of the source.
    """
    try:
        umask = umask_meta(
            root, source, read_tree(source).listing if is_folder(name) and presence.is_dir(source) else None
        )
    except PermissionError:
        umask = CLOSED_META
    except OSError:
        umask = ()  # the client may run in another mount namespace
    path = called(name).split("/", 1 + per_node)[-1]
    in_root = os.path.realpath(source) == os.path.join(real_root(root), path)
    return umask + (PUT_FROM_ROOT_MARK,) * in_root


def stated_source(request: PutRequest) -> Path | None:
    """Return the source path that the client sent with a put. A very long path arrives truncated and not absolute."""
    stated = unquote_to_bytes(text_in(sent_meta(request), SOURCE_FIELD))
    return Path(os.fsdecode(stated)) if stated and b"\0" not in stated else None


def source_meta(source: Path | None) -> Meta:
    return ((SOURCE_FIELD, _hash(source)),) if source else ()


def directory_hash(source: Path | None) -> str:
    """Return a short hash of the source's parent directory, or "" if the path is missing or was truncated."""
    return _hash(source.parent) if source and source.is_absolute() else ""


def _hash(source: Path | None) -> str:
    return blake2b(os.fsencode(source), digest_size=6).hexdigest() if source else ""


def is_other_file(previous: Record | None, source: Path | None, digest: Digest = NO_DIGEST) -> bool:
    """Whether a put differs from a name's current version in both content and source path."""
    if previous is None or previous.state is not State.LIVE:
        return False
    return previous.digest != digest and _hash(source) != text_in(previous.meta, SOURCE_FIELD)


def name_taken(name: str, source: Path | None) -> ApiError:
    message = (
        f"{called(name)} already exists and was not put from {source}; pass --name (name= in Python): "
        "a new name keeps both, and the same name makes this its next version"
    )
    return ApiError(message, EXIT_USAGE, code=Code.CONFLICT)
