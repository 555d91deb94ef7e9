"""Validates the names of artifacts and nodes, and maps names to paths.

A name is `<kind>/<path>` for cluster-wide kinds and `<kind>/<node>/<path>` for per-node kinds. The node is the origin,
or a member of its NFS group. Names come from users and from the network, so each is validated before a path is built
from it.

| record name                          | denotes                                        |
|--------------------------------------|------------------------------------------------|
| `model/best.pth`                     | a file                                         |
| `model/best.pth~<label>`             | a conflict copy, or another kept copy, of it   |
| `spore-folder/<name>`                | a directory                                    |
| `spore-part/<name>/<16 hex>/<8 hex>` | a part of a stream; `spore-index/` is an index |
"""

import re
import unicodedata
from functools import lru_cache
from hashlib import blake2b

from protocol.errors import Code, SporeError

NAME_BYTES_MAX = 1024  # below PATH_MAX (4096), with space for the root and our own directories
PART_BYTES_MAX = 255  # NAME_MAX of the file systems in use
OWN_NAME_BYTES = 80  # headroom for replacing a one-letter kind by `peers/<node>/`, which has 70 bytes at most
# A node id is used in certificates and paths, so it is lower case and no longer than a DNS label.
NODE_PATTERN = re.compile(r"[a-z0-9](?:[a-z0-9._-]{0,61}[a-z0-9])?")
KIND_PATTERN = re.compile(r"[a-z][a-z0-9_-]{0,31}")
OWN_FOLDER = ".spore"  # below every root: store UUID, staging, versions
HELD_FOLDER = ".spore-held"  # hard links to watched files on another file system than the root's
REMOVED_FOLDER = f"{OWN_FOLDER}/removed"  # replicas that a user deleted from the root, and that the node still holds
PRIVATE_FOLDERS = (f"{OWN_FOLDER}/versions", f"{OWN_FOLDER}/folders", REMOVED_FOLDER)
# An entry in one of those directories. See `held_path` and `rescued_path`.
PRIVATE_NAME = re.compile(
    r"([0-9a-f]{64})"  # the digest, followed by
    r"(?:\+(.+)\+[0-9a-f]+"  # either `+<node>+<time>`,
    r"|(?:-[0-9a-f]{32})?(\..+)?)"  # or an optional `-<path key>` and an optional `.<node>`
)
# Dot files without which the data beside them does not load: torch.distributed.checkpoint, TorchSnapshot and Zarr 2.
INDEX_FILES = (".metadata", ".snapshot_metadata", ".zarray", ".zattrs", ".zgroup", ".zmetadata")
PEERS_FOLDER = "peers"  # below every root: other nodes' files
NOT_PARTS = frozenset(("", ".", ".."))  # path components with a special meaning
SQLITE_SIDECARS = ("-wal", "-shm", "-journal")  # SQLite replays such a file into the database beside it
# Matches the paths of logs and of databases' files. Rows in `.jsonl`, `.csv` and `.txt` files may instead be games.
LOG_OR_DATABASE = re.compile(
    r"(\.(log(\.\d+)?|out|err|wandb|db|sqlite3?|duckdb|mdb|wal)|[./]std(out|err)|-(wal|shm|journal)|tfevents[^/]*)\Z"
)
RESERVED_KIND = "spore"  # the kind of control records, such as revocations
INCOMPLETE = "incomplete"  # the label of a file or directory that its writer has not finished: `NAME~incomplete`
BEFORE_CRASH = "~before-crash"  # ends the label of a database's copy whose rows the database probably still has
FOLDER_KIND = "spore-folder"  # prefixes the name of a directory artifact
PART_KIND, INDEX_KIND = "spore-part", "spore-index"  # likewise, for the records of a stream (see composites.py)
COMPOSITE_NAME = re.compile(rf"(?:{PART_KIND}|{INDEX_KIND})/([^/]+/.+)/[0-9a-f]{{16}}/[0-9a-f]{{8}}")
OUTPUT_PREFIX = "spore-output-"  # followed by a host's number (see streams/output.py)
OUTPUT_STREAM = re.compile(rf"watch/[^/]+/{OUTPUT_PREFIX}([0-9]{{1,6}})")
_KEPT_STREAM = re.compile(r"(.+?)~[0-9]{8}T[0-9]{6}Z[^/]*")  # keeps the last snapshot of a database that was replaced
_OWN_INCOMPLETE = re.compile(rf"~{INCOMPLETE}(?=(\.[^./]*)?\Z)")  # a companion's extension follows the label
_WRITERS_INCOMPLETE = re.compile(f"~{NODE_PATTERN.pattern}{_OWN_INCOMPLETE.pattern}")
# A fast path: a name that matches, and has at most `PART_BYTES_MAX` characters, breaks no rule below.
_SURELY_VALID = re.compile(r"[a-z][a-z0-9_-]{0,31}(?:/[A-Za-z0-9_][A-Za-z0-9_.+=-]*)+")


def folder_name(name: str) -> str:
    """Return the record name of a directory artifact: `spore-folder/checkpoint/checkpoints/step-1000`."""
    return f"{FOLDER_KIND}/{name}"


def is_folder(name: str) -> bool:
    """Whether this is the record name of a directory artifact, whose data is an archive."""
    return name.startswith(f"{FOLDER_KIND}/")


def is_folder_path(path: str) -> bool:
    """Whether a stored path denotes a directory artifact, which a trailing slash marks."""
    return path.endswith("/")


@lru_cache(maxsize=4096)  # the pattern takes longer than most callers do otherwise
def is_composite(name: str) -> bool:
    """Whether this is the record name of a part or an index of a stream."""
    return name.startswith("spore-") and COMPOSITE_NAME.fullmatch(name) is not None


@lru_cache(maxsize=4096)
def called(name: str) -> str:
    """Return the name that users see, `<kind>/<path>`, for a file, a directory, or a part or an index of a stream."""
    if not name.startswith("spore-"):
        return name
    composite = COMPOSITE_NAME.fullmatch(name)
    return composite[1] if composite else name.removeprefix(f"{FOLDER_KIND}/")


def is_output(name: str) -> bool:
    """Whether a name is that of a run's output stream, or of one of its parts or indexes."""
    return OUTPUT_PREFIX in name and OUTPUT_STREAM.fullmatch(called(name)) is not None


def is_incomplete(name: str) -> bool:
    """Whether a name or path is that of a torn copy: a copy of a file that its writer has not finished."""
    last_part = name.rpartition("/")[2]
    return f"~{INCOMPLETE}" in last_part


def without_incomplete_label(name: str, per_node: bool) -> str:
    """Return the name or path of which this is the torn copy, or else this one."""
    label = _OWN_INCOMPLETE if per_node else _WRITERS_INCOMPLETE  # `~incomplete`, or `~<node>~incomplete`
    return label.sub("", name)


@lru_cache(maxsize=4096)  # called about twenty times per record
def kind_in(name: str) -> str:
    return called(name).partition("/")[0]


def path_in(name: str) -> str:
    """Return the part of a name that follows its kind."""
    return called(name).partition("/")[2]


def node_in(name: str) -> str:
    """Return the node in a name of a per-node kind."""
    return path_in(name).partition("/")[0]


def held_path(digest: bytes, node: str, since_ns: int, folder: bool = False) -> str:
    """Return the path of the hard link, or directory of hard links, that protects data too large to copy.

    Only these paths contain a plus sign. Each is unique, so a decision about one never affects a later one.
    """
    entry = f"{digest.hex()}+{node}+{since_ns:x}"
    return f"{OWN_FOLDER}/folders/{entry}/" if folder else f"{OWN_FOLDER}/versions/{entry}"


def is_held(path: str) -> bool:
    """Whether this is the path of our hard link to a user's file, which survives deletion but not modification."""
    return path.startswith((f"{OWN_FOLDER}/versions/", f"{OWN_FOLDER}/folders/")) and "+" in path


def held_facts(path: str) -> tuple[bytes, str, int]:
    """Parse the digest, node and creation time (Unix nanoseconds) from the path of a protective hard link."""
    entry = path.rstrip("/").rpartition("/")[2]
    digest, node, since = entry.split("+")
    return bytes.fromhex(digest), node, int(since, 16)


def private_facts(name: str) -> tuple[bytes, str] | None:
    """Parse the digest and the owning node, if there is one, from the name of an entry in `PRIVATE_FOLDERS`."""
    parsed = PRIVATE_NAME.fullmatch(name)
    if parsed is None:
        return None
    digest, holder, dot_and_node = parsed.groups(default="")
    return bytes.fromhex(digest), holder or dot_and_node[1:]


def path_key(path: str) -> str:
    """Return a file name of fixed length that identifies a path below the root."""
    return blake2b(path.encode(errors="surrogatepass"), digest_size=16).hexdigest()


def rescued_path(digest: bytes, path: str) -> str:
    """Return where a node keeps a replica that a user deleted from `path`. A shared root appends the node's name."""
    return f"{REMOVED_FOLDER}/{digest.hex()}-{path_key(path)}"


def is_rescued(path: str) -> bool:
    """Whether this path is in `.spore/removed`, which keeps the replicas that a user deleted from the root."""
    return path.startswith(f"{REMOVED_FOLDER}/")


class InvalidNameError(SporeError, ValueError):
    """A name is invalid. The message says why and what to do."""

    code = Code.INVALID_NAME


@lru_cache(maxsize=1024)  # thousands of rows name only a few nodes
def check_node(node: str) -> str:
    if not NODE_PATTERN.fullmatch(node):
        raise InvalidNameError(
            f"node name {node!r} is not usable: use 1 to 63 of a-z, 0-9, '.', '_' and '-', beginning and ending "
            "with a letter or digit"
        )
    return node


@lru_cache(maxsize=4096)  # each path is checked several times before it is published
def check_path(path: str) -> str:
    """Return a relative path if it stays below the root on every node, else raise `InvalidNameError`."""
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
    # One call shows that nearly every name is printable. This runs thousands of times per second.
    if not path.isprintable() and any(unicodedata.category(character) == "Cc" for character in path):
        return "it contains a control character; rename the file"
    parts = path.split("/")
    for part in parts:
        if part in NOT_PARTS:
            return f"the part {part!r} is not allowed; remove '.', '..' and extra slashes"
    if len(encoded) > PART_BYTES_MAX:
        for part in parts:
            if len(part.encode()) > PART_BYTES_MAX:
                return f"the part {part[:20]!r}… has more than {PART_BYTES_MAX} bytes; shorten it"
    return ""


@lru_cache(maxsize=4096)  # a name is checked as a row, in an offer and before it is published, all within a second
def check_name(name: str) -> str:
    """Return a name, including its kind, if it is valid, else raise `InvalidNameError`."""
    if len(name) <= PART_BYTES_MAX and _SURELY_VALID.fullmatch(name):
        return name
    check_path(name)
    kind, slash, path = called(name).partition("/")
    if not slash or not KIND_PATTERN.fullmatch(kind):
        raise InvalidNameError(f"name {name[:80]!r} is not usable: it must read <kind>/<path>, as in model/best.pth")
    if path.split("/")[0] == OWN_FOLDER:
        raise InvalidNameError(f"name {name[:80]!r} is not usable: {OWN_FOLDER}/ is spore's own folder")
    return name


def name_of(kind: str, path: str, origin: str, per_node: bool) -> str:
    """Return the validated artifact name for the file at `path` below the root of the node `origin`."""
    name = check_name(f"{kind}/{origin}/{path}" if per_node else f"{kind}/{path}")
    check_publishable(name, per_node)
    return name


def short_hash(text: str) -> str:
    """Return 16 hex digits that stand for a text. Stored names and keys contain them, so they must never change."""
    return blake2b(text.encode(), digest_size=8).hexdigest()


def name_apart(name: str, label: str) -> str:
    """Return `NAME~<label>`, the name of a conflict copy.

    A result that would be too long is truncated and made unique by a hash, so every valid name has one.
    """
    looks_like_sidecar = label.lower().endswith(SQLITE_SIDECARS)  # such a name could not be published
    suffix = f"~{label}" + "~" * looks_like_sidecar
    folder, slash, last = name.rpartition("/")
    part_max = PART_BYTES_MAX - len(suffix)
    folder_max = NAME_BYTES_MAX - OWN_NAME_BYTES - PART_BYTES_MAX
    is_folder_too_long = len(folder.encode()) > folder_max
    if len(last.encode()) > part_max or is_folder_too_long:
        mark = short_hash(name)
        if is_folder_too_long:
            folder = f"{_truncate_bytes(folder, folder_max)}-"  # a truncated part may read `..`
        last = f"{_truncate_bytes(last, part_max - len(mark) - 1)}-{mark}"
    return f"{folder}{slash}{last}{suffix}"


def is_kept_stream(name: str) -> bool:
    """Whether a part or an index belongs to the kept copy of a database that was reset or replaced."""
    return is_composite(name) and _KEPT_STREAM.fullmatch(called(name)) is not None


def original_of_kept(name: str) -> str:
    """Return the database of which a stream keeps an earlier state, or "" for any other name."""
    kept = _KEPT_STREAM.fullmatch(name)
    return kept[1] if kept else ""


def plain_name(name: str, conflict_of: str) -> str:
    """Return the name from which a record's path is derived. A kept copy `x.db~LABEL` has the file `x~LABEL.db`.

    A copy that ends in BEFORE_CRASH or INCOMPLETE keeps its name, so that readers of `*.db` do not find it.
    """
    if is_folder(name):
        return name
    visible = called(name)
    kept = _KEPT_STREAM.fullmatch(visible) if is_composite(name) else None
    original = kept[1] if kept else conflict_of
    keeps_name = visible.endswith((BEFORE_CRASH, f"~{INCOMPLETE}"))
    if keeps_name or not original or not visible.startswith(f"{original}~"):
        return visible
    label = visible.removeprefix(original)  # with its tilde
    stem = re.sub(r"(?<!/)\.[^./]+\Z", "", original)  # the leading dot of a hidden file begins no extension
    extension = original.removeprefix(stem)
    return f"{stem}{label}{extension}"


def kept_name(plain: str) -> str:
    """Return the name of the kept copy that would have this `plain_name`, or `plain` if it has no label."""
    return re.sub(r"(?P<label>~[^/]+)(?P<extension>\.[^./~]+)\Z", r"\g<extension>\g<label>", plain)


def _truncate_bytes(text: str, bytes_max: int) -> str:
    """Shorten a text to at most `bytes_max` bytes of UTF-8, without splitting a character."""
    return text.encode()[:bytes_max].decode(errors="ignore")


def beside_path(name: str) -> str | None:
    """Return the fallback path below `peers/`, used while a user's file occupies a name's path. None if too long."""
    path = f"{PEERS_FOLDER}/{called(name)}"
    return None if _path_problem(path) else path + "/" * is_folder(name)


def is_hidden(path: str) -> bool:
    """Whether a path has a component that begins with a dot. Programs may read such files without being asked."""
    folder, _, file = path.rpartition("/")
    checked = folder if file in INDEX_FILES else path  # an index file belongs to the data beside it
    return "/." in f"/{checked}"


@lru_cache(maxsize=1024)  # each decision about a file derives its paths several times
def publication_path(name: str, origin: str, own_node: str, per_node: bool, replicas: str | None = None) -> str:
    """Return the path below our root at which a record is published. A directory's path ends in "/".

    Another node's file of a per-node kind goes to `<replicas>/<node>/<path>`, so that it neither collides with ours
    nor is ingested as ours. `peers` is the default, and also takes a path that would be too long below `replicas`.
    Raises `InvalidNameError` if the name is not `publishable`.
    """
    check_publishable(name, per_node)
    path = path_in(name)
    if per_node:
        node, _, path = path.partition("/")
        if origin != own_node:
            fits = replicas and not _path_problem(f"{replicas}/{node}/{path}")
            folder = replicas if fits else PEERS_FOLDER
            path = f"{folder}/{node}/{path}"
    return check_path(path) + "/" * is_folder(name)


def publishable(name: str, per_node: bool) -> bool:
    """Whether every node can safely store a file under this name. If not, a received record is rejected."""
    return not _publication_problem(name, per_node)


def check_publishable(name: str, per_node: bool) -> None:
    """Raise `InvalidNameError` unless every node can safely store a file under this name below its root."""
    problem = _publication_problem(name, per_node)
    if problem:
        raise InvalidNameError(f"name {name[:80]!r} is not usable: {problem}")


@lru_cache(maxsize=4096)
def _publication_problem(name: str, per_node: bool) -> str:
    """Return why a name cannot be published, or "".

    A per-node name must contain a node and leave space for `peers/<node>/`. No path may be in a reserved
    directory or be an SQLite sidecar: a crafted `live.db-wal` would be replayed into a user's database.
    """
    path = path_in(name)
    if per_node:
        node, _, path = path.partition("/")
        if not NODE_PATTERN.fullmatch(node) or not path:
            return "it must carry the node that wrote it, as in game/gpu-1/first.db"
        if len(f"{PEERS_FOLDER}/{node}/{path}".encode()) > NAME_BYTES_MAX:
            return f"below {PEERS_FOLDER}/{node}/ it would have more than {NAME_BYTES_MAX} bytes; shorten it"
    if not path:
        return "it has no path"
    if path.lower().endswith(SQLITE_SIDECARS):  # some file systems are case-insensitive
        return "SQLite would replay it into the database of that name; give the file a different ending"
    first = path.partition("/")[0]
    return f"{first}/ is spore's own folder" if first in (OWN_FOLDER, PEERS_FOLDER) else ""
