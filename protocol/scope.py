"""The scope of a guest: which names it may read and write, and how many bytes its token may store.

A pattern is `KIND/PATH`. Each half is a glob, and `*` in the path also matches slashes. `DIRECTORY/*` includes the
artifact that is the directory itself. A guest may read what it may write. In a per-node kind, it writes only its
own names.
"""

import json
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import lru_cache
from hashlib import blake2b

from protocol.composites import WITHHELD_MARK
from protocol.errors import NO_REASON, Code, Reason, SporeError
from protocol.fleet import BUILT_IN_KINDS, WATCH_KIND, Fleet, Kind
from protocol.names import (
    FOLDER_KIND,
    INDEX_KIND,
    PART_KIND,
    RESERVED_KIND,
    called,
    is_composite,
    is_output,
    without_incomplete_label,
)
from protocol.values import NO_DIGEST, STORE_BYTES, Member, NodeId, Record, StoreId

QUOTA_BYTES_DEFAULT = 2 * 10**12  # the whole history of an 8B model (105 GB a save), or two saves of a 70B model
QUOTA_BYTES_MAX = 1 << 60  # no quota
SCOPE_CHARACTERS_MAX = 2_000  # every handshake carries the scope
GUEST_ROLE = "guest:"  # followed by the token's id, in a guest's member row
ANY_KIND = "*"
HOOKS_FOLDER = "checkpoints/"  # the client's trainer hooks store the saves of a run below `checkpoints/RUN/`
SLOW_LISTING = "this guest's scope takes too long to list (join with a narrower token)"
_WILDCARD = re.compile(r"[*?\[]")
_TOKEN_ID = re.compile(r"[0-9a-z]{0,32}")

# The prefixes under which a visible name has records.
_DATA = ("", f"{FOLDER_KIND}/", f"{PART_KIND}/", f"{INDEX_KIND}/")
# A guest sees no control record that is not listed here. These describe the fleet, and every guest may read them.
_PUBLIC = tuple(f"{RESERVED_KIND}/{w}/" for w in ("config", "folders", "forgotten", "older", "removed", "revoked"))
_RETIRED, _BROADCAST, _PIN, _RENEWED = (f"{RESERVED_KIND}/{w}/" for w in ("retired", "broadcast", "pin", "renewed"))
_HELD, _DELETED = f"{RESERVED_KIND}/held/", f"{RESERVED_KIND}/deleted/"
_QUOTA = f"{RESERVED_KIND}/quota/"
FEATURE_FOLDERS = (f"{RESERVED_KIND}/folders/", f"{RESERVED_KIND}/older/")
_ATTEMPT = re.compile(r"/(attempt-\d+|inputs)$")
_RUNS = tuple(f"{RESERVED_KIND}/{word}/" for word in ("runs", "run-claims"))
_WRAPPERS = (*_DATA, _RETIRED, _HELD, _DELETED, *_RUNS)  # each is followed by a visible name


class ScopeError(SporeError, ValueError):
    """A scope is invalid."""

    code = Code.INVALID_REQUEST


@dataclass(frozen=True, slots=True)
class GuestScope:
    """The rights in a guest's certificate. All guests with one `token_id` share the quota."""

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    quota_bytes: int = QUOTA_BYTES_DEFAULT
    token_id: str = ""

    def encode(self) -> str:
        return json.dumps([self.read, self.write, self.quota_bytes, self.token_id], separators=(",", ":"))

    def facts(self) -> dict[str, object]:
        return {"read": list(self.read), "write": list(self.write), "quota_bytes": self.quota_bytes}

    def __str__(self) -> str:
        rights = [f"read {', '.join(self.read)}"] if self.read else []
        limit = f" up to {self.quota_bytes / 1e9:g} GB" if self.quota_bytes < QUOTA_BYTES_MAX else ""
        rights += [f"write {', '.join(self.write)}{limit}"] if self.write else []
        return "; ".join(rights) or "no rights"


def guest_scope(
    read: Sequence[str], write: Sequence[str], quota_bytes: int | None, kinds: Collection[str]
) -> GuestScope:
    """Build a scope from a user's globs. One that does not begin with a kind is a path. Raises ScopeError."""
    if not (read or write):
        raise ScopeError("a guest needs a scope: add --read GLOB or --write GLOB")
    quota_bytes = QUOTA_BYTES_DEFAULT if quota_bytes is None else quota_bytes
    check_quota(quota_bytes)
    known = {*kinds, *BUILT_IN_KINDS, ANY_KIND}
    reads, writes = (tuple(dict.fromkeys(_pattern(glob, known) for glob in globs)) for globs in (read, write))
    with_hooks = tuple(dict.fromkeys((*writes, *map(_pattern_for_hooks, writes))))
    for patterns in (with_hooks, writes):
        scope = GuestScope(reads, patterns, quota_bytes)
        if len(scope.encode()) <= SCOPE_CHARACTERS_MAX - 32:  # the token's id is added later
            return scope
    raise ScopeError(f"the scope has more than {SCOPE_CHARACTERS_MAX} characters: use fewer or shorter globs")


def _pattern_for_hooks(pattern: str) -> str:
    """Return the pattern for the hooks' saves of the runs that a pattern names, or else that pattern."""
    kind, _, path = pattern.partition("/")
    if kind != ANY_KIND or path.startswith(("*", HOOKS_FOLDER)):
        return pattern
    saves = path if path.endswith("*") else f"{path}/*"
    return f"{ANY_KIND}/{HOOKS_FOLDER}{saves}"


def widened(own: GuestScope, granted: GuestScope, is_repeated: bool) -> GuestScope:
    """Return the scope of a guest that presents another token. It keeps as many of its newest patterns as fit.

    A token that it has used before changes nothing if it adds nothing, so that two lines can alternate. If both
    tokens give it something to write, it counts against the one with the larger quota, which has room for its data.
    """
    if is_repeated and {*granted.read} <= {*own.read} and {*granted.write} <= {*own.write}:
        return own
    reads = [pattern for pattern in own.read if pattern not in granted.read]
    writes = [pattern for pattern in own.write if pattern not in granted.write]
    while reads or writes:
        charged = own if writes and (not granted.write or own.quota_bytes > granted.quota_bytes) else granted
        scope = GuestScope((*granted.read, *reads), (*granted.write, *writes), charged.quota_bytes, charged.token_id)
        if len(scope.encode()) <= SCOPE_CHARACTERS_MAX:
            return scope
        max(reads, writes, key=len).pop()
    return granted


def check_quota(quota_bytes: int) -> None:
    """Raises ScopeError unless a token may have this quota."""
    if not 0 < quota_bytes <= QUOTA_BYTES_MAX:
        raise ScopeError(f"a quota of {quota_bytes} bytes is not usable: write a size such as 500GB")


def _pattern(glob: str, kinds: Collection[str]) -> str:
    text = f"{glob}*" if glob.endswith("/") else glob
    first, _, rest = text.partition("/")
    if not text.isprintable() or {"", ".", ".."} & set(text.split("/")):
        raise ScopeError(f"the glob {glob[:80]!r} is not usable: write a name or a relative path, such as 'run7/*'")
    return f"{first}/{rest or '*'}" if first in kinds else f"{ANY_KIND}/{text}"


def parse_scope(text: str) -> GuestScope:
    """Parse the result of `GuestScope.encode`. Raises ScopeError, also for a later release's additions."""
    try:
        read, write, quota_bytes, token_id = json.loads(text[:SCOPE_CHARACTERS_MAX])
    except (ValueError, TypeError, RecursionError) as error:
        raise ScopeError("the scope cannot be read: use the same version of spore as the issuer") from error
    lists = type(read) is list and type(write) is list
    if not (lists and all(type(pattern) is str and "/" in pattern for pattern in (*read, *write))):
        raise ScopeError("the scope has an invalid pattern: make a new token")
    if type(quota_bytes) is not int or type(token_id) is not str or not _TOKEN_ID.fullmatch(token_id):
        raise ScopeError("the scope has an invalid quota or token id: make a new token")
    return GuestScope(tuple(read), tuple(write), quota_bytes, token_id)


def quota_name(token_id: str) -> str:
    """Return the name of the control record whose `bytes` replace the quota in a token's certificates."""
    return f"{_QUOTA}{token_id}"


def is_guest(member: Member) -> bool:
    return member.role.startswith(GUEST_ROLE)


def token_of(guest: Member) -> str:
    """Return the id of the token that a guest joined with."""
    return guest.role.removeprefix(GUEST_ROLE)


def guest_store(node: NodeId) -> StoreId:
    """Return the store id in a guest's member row. A guest that chose its own could pose as another node's disk."""
    return blake2b(node.encode(), digest_size=STORE_BYTES, person=b"spore.guest").digest()


@dataclass(frozen=True, slots=True)
class Access:
    """Applies one guest's scope to record names, hidden and control records included."""

    node: NodeId
    scope: GuestScope
    fleet: Fleet
    partners: Collection[NodeId] = ()  # guests that it may know, whatever their token

    @property
    def is_player(self) -> bool:
        """Whether the guest writes only per-node kinds and reads none, so that it shares no name with other guests."""
        reads = (pattern.partition("/")[0] for pattern in self.scope.read)
        if any(kind == ANY_KIND or _is_per_node(self.fleet, kind) for kind in reads):
            return False
        return all(_is_per_node(self.fleet, pattern.partition("/")[0]) for pattern in self.scope.write)

    def may_know(self, member: Member) -> bool:
        """Whether the guest may learn of a node. The guests of a token that share names take over each other's runs."""
        if not is_guest(member) or member.node == self.node or member.node in self.partners:
            return True
        return token_of(member) == self.scope.token_id and not self.is_player

    def may_read(self, name: str) -> bool:
        if not name.startswith(f"{RESERVED_KIND}/"):
            return self._reads(called(name))
        if name.startswith(_PUBLIC) or name.startswith(f"{_PIN}{self.node}/") or self.may_write(name):
            return True
        if name == quota_name(self.scope.token_id):
            return True
        return self._reads(called(name.removeprefix(_BROADCAST)) if name.startswith(_BROADCAST) else stream_of(name))

    def may_write(self, name: str) -> bool:
        if name.startswith(f"{RESERVED_KIND}/"):
            return name == f"{_RENEWED}{self.node}" or self._writes(stream_of(name))
        visible = called(name)
        kind, path = self._split(visible)
        if kind is None or not self._writes(visible):
            return False
        if kind.namespace == "node" or (kind.name == WATCH_KIND and is_composite(name)):
            return True  # holders keep it below `peers/`, or at no path; they do assemble a live file's stream
        owner = self.fleet.kind_that_names(path)  # `checkpoint/models/best.pth` would be written to a model's path
        return owner is None or owner.name == kind.name or self._writes(f"{owner.name}/{path}")

    def readable(self, records: Iterable[Record]) -> tuple[Record, ...]:
        """Return the records in the guest's scope, without the command lines of other nodes' attempts."""
        return tuple(self._without_command(record) for record in records if self.may_read(record.name))

    def _without_command(self, record: Record) -> Record:
        if record.origin == self.node or not record.name.startswith(_RUNS):
            return record
        return replace(record, meta=tuple(item for item in record.meta if item[0] != "command"))

    def may_know_content(self, sharers: Iterable[Record]) -> bool:
        """Whether the guest may learn who holds the content that these live records share."""
        return any(record.digest != NO_DIGEST and self.may_read(record.name) for record in sharers)

    def may_read_content(self, sharers: Iterable[Record]) -> bool:
        """Whether the guest may download the content that these live records share."""
        return self.may_know_content(record for record in sharers if not is_withheld(record, self.node))

    def write_refusal(self, name: str) -> Reason:
        if self.may_write(name):
            return NO_REASON
        why = f"{self.node} is a guest and may not write {called(name)} (its scope: {self.scope})"
        return Reason(Code.PERMISSION_DENIED, f"{why}; use another name, or join with a wider token")

    def prefixes(self, write_only: bool = False) -> list[tuple[str, str]]:
        """Return sorted, disjoint name prefixes that cover all accessible records, each after its directory.

        If `node` is empty, they cover the records of all guests with this scope.
        """
        reads = () if write_only else self.scope.read
        controls = (_RENEWED,) if write_only else (_BROADCAST, f"{_PIN}{self.node}/", _QUOTA, *_PUBLIC)
        skipped = FEATURE_FOLDERS if self.is_player else ()  # it gets those with the rows of the present members
        found = {prefix: prefix.removesuffix("/") for prefix in controls if prefix not in skipped}
        for name in (*BUILT_IN_KINDS, *(kind.name for kind in self.fleet.kinds)):
            is_per_node = _is_per_node(self.fleet, name)
            folder = f"{name}/{self.node}" if is_per_node and self.node and not _paths(reads, name) else name
            for path in _paths((*reads, *self.scope.write), name):
                literal = "" if is_per_node else _WILDCARD.split(path)[0].removesuffix("/")
                found |= {f"{wrapper}{folder}/{literal}": f"{wrapper}{folder}" for wrapper in _WRAPPERS}
        ranges: list[tuple[str, str]] = []
        for prefix in sorted(found):
            if not (ranges and prefix.startswith(ranges[-1][1])):
                ranges.append((found[prefix], prefix))
        return ranges

    def prefixes_of(self, runs: Iterable[str]) -> list[tuple[str, str]]:
        """Return prefixes like `prefixes`, for the records of some runs and those that describe the cluster."""
        folders = [_QUOTA, *_PUBLIC]
        leases = []
        for run in runs:
            folders += [f"{wrapper}{WATCH_KIND}/{run}/" for wrapper in (*_DATA, _RETIRED, _HELD, _DELETED)]
            leases += [(wrapper + WATCH_KIND, f"{wrapper}{WATCH_KIND}/{run}") for wrapper in _RUNS]
        return [(folder[:-1], folder) for folder in folders] + leases

    def _split(self, visible: str) -> tuple[Kind | None, str]:
        """Return a name's kind and path. The rights to a file also cover its torn copy."""
        kind, _, path = visible.partition("/")
        return self.fleet.kind(kind), without_incomplete_label(path, _is_per_node(self.fleet, kind))

    def _reads(self, visible: str) -> bool:
        kind, path = self._split(visible)
        if kind is None:
            return False
        globs = _paths(self.scope.read, kind.name)
        below_node = kind.namespace == "node" and _matches(globs, path.partition("/")[2])
        return below_node or _matches(globs, path) or self._writes(visible)

    def _writes(self, visible: str) -> bool:
        kind, path = self._split(visible)
        if kind is None:
            return False
        writer, _, own_path = path.partition("/") if kind.namespace == "node" else (self.node, "", path)
        globs = _paths(self.scope.write, kind.name)
        named = _paths(self.scope.write, kind.name, False)
        if globs != named and _reaches_readers(kind) and self.fleet.kind_of_path(own_path) != kind:
            globs = named
        return writer == self.node and (_matches(globs, own_path) or _matches(globs, path))


def is_withheld(record: Record, guest: NodeId) -> bool:
    """Whether a guest gets only a record and not its content: another node's git-ignored files or command output.

    The guest needs such records to tell that a snapshot is whole, and to bound the output of its run.
    """
    return record.origin != guest and (WITHHELD_MARK in record.meta or is_output(record.name))


def _is_per_node(fleet: Fleet, name: str) -> bool:
    kind = fleet.kind(name)
    return kind is not None and kind.namespace == "node"


def owner_of(fleet: Fleet, name: str) -> NodeId:
    """Return the node whose name of a per-node kind a record has or is about, or else an empty text."""
    kind, _, path = (stream_of(name) or called(name)).partition("/")
    return path.partition("/")[0] if _is_per_node(fleet, kind) else ""


def _reaches_readers(kind: Kind) -> bool:
    """Whether other machines receive a kind unasked. A pattern must name such a kind, or one of its usual paths."""
    return kind.strategy == "broadcast" or bool(kind.roles or kind.send_to)


@lru_cache(maxsize=1024)
def _paths(patterns: tuple[str, ...], kind: str, unnamed: bool = True) -> tuple[str, ...]:
    """Return the path globs of the patterns for a kind. `unnamed` includes those for any kind."""
    halves = (pattern.partition("/") for pattern in patterns)
    return tuple(path for first, _, path in halves if first == kind or (first == ANY_KIND and (unnamed or path == "*")))


@lru_cache(maxsize=4096)  # a member checks each new row of a stream for each of its guests
def _matches(globs: tuple[str, ...], path: str) -> bool:
    return any(fnmatchcase(path, glob) or (glob.endswith("/*") and fnmatchcase(path, glob[:-2])) for glob in globs)


def stream_of(name: str) -> str:
    """Return the visible name that a retirement, a hold, a deletion or a lease is about, or else an empty text."""
    if name.startswith(_HELD):
        return name.removeprefix(_HELD).rsplit("/", 2)[0]
    if name.startswith((_RETIRED, _DELETED)):
        return name.split("/", 2)[2].rpartition("/")[0]
    run = next((name.removeprefix(prefix) for prefix in _RUNS if name.startswith(prefix)), "")
    return _ATTEMPT.sub("", run) if run.count("/") > 1 else run
