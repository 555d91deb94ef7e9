"""Names of artifacts and nodes: what is allowed, and which path a name is published under.

`<kind>/<path>` for kinds the cluster shares, `<kind>/<origin>/<path>` for kinds every node writes. Names come from
users and from the network; everything here refuses before a path is ever built from one.
"""

from __future__ import annotations

import re
import unicodedata
from functools import lru_cache
from hashlib import blake2b

from protocol.errors import Code, SporeError

NAME_BYTES_MAX = 1024  # below PATH_MAX (4096) with room for the root and our own folders
PART_BYTES_MAX = 255  # NAME_MAX of the file systems in use
OWN_NAME_BYTES = 80  # of a name: `peers/<node>/`, which has 70 at most, instead of a kind of one letter
NODE_PATTERN = re.compile(r"[a-z0-9](?:[a-z0-9._-]{0,61}[a-z0-9])?")
KIND_PATTERN = re.compile(r"[a-z][a-z0-9_-]{0,31}")
OWN_FOLDER = ".spore"  # below every root: store UUID, staging, versions
REMOVED_FOLDER = f"{OWN_FOLDER}/removed"  # replicas that a user deleted from the root, and that the node still holds
CHECKPOINT_INDEX = ".metadata"  # lies with the shards of PyTorch's torch.distributed.checkpoint: none loads without it
PEERS_FOLDER = "peers"  # below every root: what other nodes wrote under their own names
NOT_PARTS = frozenset(("", ".", ".."))  # what a file system would read as something else than a name
SQLITE_SIDECARS = ("-wal", "-shm", "-journal")  # SQLite plays one of these into the database it lies beside
RESERVED_KIND = "spore"  # our own records, for example revocations
INCOMPLETE = "incomplete"  # labels what is kept of a folder that its writer never finished: `NAME~incomplete`
FOLDER_KIND = "spore-folder"  # stands before the name of a folder, where a release that knows none sees no file of it
# A usual name: whatever matches, and has no more characters than a part may have bytes, breaks no rule below.
_PLAIN = re.compile(r"[a-z][a-z0-9_-]{0,31}(?:/[A-Za-z0-9_][A-Za-z0-9_.+=-]*)+")


def folder_name(name: str) -> str:
    """The name of a folder as it stands in its record: `spore-folder/checkpoint/checkpoints/step-1000`."""
    return f"{FOLDER_KIND}/{name}"


def is_folder(name: str) -> bool:
    """Whether the record of this name is of a folder, and its bytes are an archive of one."""
    return name.startswith(f"{FOLDER_KIND}/")


def is_folder_path(path: str) -> bool:
    """Whether a path of our store stands for a whole folder, as one artifact."""
    return path.endswith("/")


def called(name: str) -> str:
    """What users call it: `<kind>/<path>`, be it a file or a folder."""
    return name.removeprefix(f"{FOLDER_KIND}/")


def is_incomplete(name: str) -> bool:
    """Whether it is that of a folder which its writer never finished."""
    return name.endswith(f"~{INCOMPLETE}")


@lru_cache(maxsize=4096)  # asked twenty times of each record on its way
def kind_in(name: str) -> str:
    """The kind of whatever has this name."""
    return called(name).partition("/")[0]


def held_path(digest: bytes, node: str, since_ns: int, folder: bool = False) -> str:
    """Where second names keep a user's file that is too large to copy, or the files of a folder. No other name there
    has a plus, and no two are ever equal: what was decided about one concerns no later one."""
    beside = f"{digest.hex()}+{node}+{since_ns:x}"
    return f"{OWN_FOLDER}/folders/{beside}/" if folder else f"{OWN_FOLDER}/versions/{beside}"


def is_held(path: str) -> bool:
    """Whether this is such a second name: the file outlives its user's name, and changes when somebody writes to it."""
    return path.startswith((f"{OWN_FOLDER}/versions/", f"{OWN_FOLDER}/folders/")) and "+" in path


def held_facts(path: str) -> tuple[bytes, str, int]:
    """Of such a path: the digest, the node, and since when, in nanoseconds since 1970."""
    digest, node, since = path.rstrip("/").rpartition("/")[2].split("+")
    return bytes.fromhex(digest), node, int(since, 16)


def path_key(path: str) -> str:
    """Return a file name of fixed length that identifies a path below the root."""
    return blake2b(path.encode(errors="surrogatepass"), digest_size=16).hexdigest()


def rescued_path(digest: bytes, path: str) -> str:
    """Return where a node keeps a replica that a user deleted from `path`. A shared root appends the node's name."""
    return f"{REMOVED_FOLDER}/{digest.hex()}-{path_key(path)}"


def is_rescued(path: str) -> bool:
    """Return whether a place holds a replica that a user deleted from the root."""
    return path.startswith(f"{REMOVED_FOLDER}/")


class InvalidNameError(SporeError, ValueError):
    """A name that cannot be used; the message says why and what to do."""

    code = Code.INVALID_NAME


@lru_cache(maxsize=1024)  # each of thousands of rows names one of a few nodes
def check_node(node: str) -> str:
    if not NODE_PATTERN.fullmatch(node):
        raise InvalidNameError(
            f"node name {node!r} is not usable: use 1 to 63 of a-z, 0-9, '.', '_' and '-', beginning and ending "
            "with a letter or digit"
        )
    return node


@lru_cache(maxsize=4096)  # as names (see below): each on its way to its place
def check_path(path: str) -> str:
    """A relative path that stays below its root on every node; returns it unchanged."""
    problem = _path_problem(path)
    if problem:
        raise InvalidNameError(f"name {path[:80]!r} is not usable: {problem}")
    return path


def _path_problem(path: str) -> str:
    try:
        encoded = path.encode()
    except UnicodeEncodeError:
        return "it is not valid UTF-8; rename the file"
    if not path or len(encoded) > NAME_BYTES_MAX:
        return f"it must have 1 to {NAME_BYTES_MAX} bytes and has {len(encoded)}"
    if path[0] == "/":
        return "it is absolute; give a path below the root"
    # Nearly every name is printable, which one call tells: this runs for each of thousands of puts a second.
    if not path.isprintable() and any(unicodedata.category(character) == "Cc" for character in path):
        return "it contains a control character; rename the file"
    parts = path.split("/")
    for part in parts:
        if part in NOT_PARTS:
            return f"the part {part!r} is not allowed; write the path plainly"
    if len(encoded) > PART_BYTES_MAX:
        for part in parts:
            if len(part.encode()) > PART_BYTES_MAX:
                return f"the part {part[:20]!r}… has more than {PART_BYTES_MAX} bytes; shorten it"
    return ""


@lru_cache(maxsize=4096)  # a name is checked as a row, in an offer and before it is published, all within a second
def check_name(name: str) -> str:
    """A whole name, with its kind in front; returns it unchanged."""
    if len(name) <= PART_BYTES_MAX and _PLAIN.fullmatch(name):
        return name
    check_path(name)
    kind, slash, path = called(name).partition("/")
    if not slash or not KIND_PATTERN.fullmatch(kind):
        raise InvalidNameError(f"name {name[:80]!r} is not usable: it must read <kind>/<path>, as in model/best.pth")
    if path.split("/")[0] == OWN_FOLDER:
        raise InvalidNameError(f"name {name[:80]!r} is not usable: {OWN_FOLDER}/ is spore's own folder")
    return name


def name_of(kind: str, path: str, origin: str, per_node: bool) -> str:
    """The name of the file at `path` below the root of `origin`."""
    name = check_name(f"{kind}/{origin}/{path}" if per_node else f"{kind}/{path}")
    check_publishable(name, origin, per_node)
    return name


def name_apart(name: str, label: str) -> str:
    """`NAME~<label>`: the name that a version gets of its own when `NAME` goes on without it.

    What would be too long is cut, and told apart by a hash; so every name that can be accepted has such a one.
    """
    suffix = f"~{label}" + "~" * label.lower().endswith(SQLITE_SIDECARS)
    folder, slash, last = name.rpartition("/")
    part_max = PART_BYTES_MAX - len(suffix)
    folder_max = NAME_BYTES_MAX - OWN_NAME_BYTES - PART_BYTES_MAX
    if len(last.encode()) > part_max or len(folder.encode()) > folder_max:
        mark = blake2b(name.encode(), digest_size=8).hexdigest()
        if len(folder.encode()) > folder_max:
            folder = f"{_cut(folder, folder_max)}-"  # a part that was cut may read `..`
        last = f"{_cut(last, part_max - len(mark) - 1)}-{mark}"
    return f"{folder}{slash}{last}{suffix}"


def _cut(text: str, bytes_max: int) -> str:
    return text.encode()[:bytes_max].decode(errors="ignore")


def beside_path(name: str) -> str | None:
    """Where the newest version of a name lies below our root while a user's own file has its path; None where the name
    is too long for that."""
    path = f"{PEERS_FOLDER}/{called(name)}"
    return None if _path_problem(path) else path + "/" * is_folder(name)


def is_hidden(path: str) -> bool:
    """Whether a part of a path begins with a dot: what programs read without being told, and no folder shows."""
    return "/." in f"/{path}".removesuffix(f"/{CHECKPOINT_INDEX}")


def publication_path(name: str, origin: str, own_node: str, per_node: bool) -> str:
    """Where a record's bytes are published below our root.

    Another node's file of a per-node kind goes to `peers/<origin>/<path>`, so that it can neither meet ours nor
    be taken for a file of ours by the watcher. The path of a folder ends in "/". Raises InvalidNameError where
    `publishable`
    says no.
    """
    check_publishable(name, origin, per_node)
    path = called(name).partition("/")[2]
    if per_node:
        path = path.partition("/")[2]
        if origin != own_node:
            path = f"{PEERS_FOLDER}/{origin}/{path}"
    return check_path(path) + "/" * is_folder(name)


def publishable(name: str, origin: str, per_node: bool) -> bool:
    """Whether a (checked) name can be published by every node: if not, a record from the network is not taken."""
    return not _publication_problem(name, origin, per_node)


def check_publishable(name: str, origin: str, per_node: bool) -> None:
    """Raises InvalidNameError for a (checked) name that some node could not publish below its root."""
    problem = _publication_problem(name, origin, per_node)
    if problem:
        raise InvalidNameError(f"name {name[:80]!r} is not usable: {problem}")


@lru_cache(maxsize=4096)
def _publication_problem(name: str, origin: str, per_node: bool) -> str:
    """Per-node names carry their origin and leave room for `peers/<origin>/`; no path lies in a folder of ours, and
    none is a sidecar: a crafted `live.db-wal` beside a user's database would be replayed into it."""
    path = called(name).partition("/")[2]
    if per_node:
        writer, _, path = path.partition("/")
        if writer != origin or not path:
            return f"it must carry the node that wrote it, as in game/{origin}/first.db"
        if len(f"{PEERS_FOLDER}/{origin}/{path}".encode()) > NAME_BYTES_MAX:
            return f"below {PEERS_FOLDER}/{origin}/ it would have more than {NAME_BYTES_MAX} bytes; shorten it"
    if not path:
        return "it has no path"
    if path.lower().endswith(SQLITE_SIDECARS):  # lower: some file systems do not tell the cases apart
        return "SQLite would replay it into the database of that name; give the file a different ending"
    first = path.partition("/")[0]
    return f"{first}/ is spore's own folder" if first in (OWN_FOLDER, PEERS_FOLDER) else ""
