"""The index of a snapshot: a JSON object that lists its parts, the layers of its listing, and its checkpoints."""

import json
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from protocol.errors import Code
from protocol.values import DIGEST_BYTES, Digest
from storage.snapshots.entries import NUMBER_MAX, InvalidSnapshotError, is_number

FORMAT = 1
CHECKPOINTS_MAX = 256  # named in the index, which is rewritten for every snapshot; older ones are protected as well
UNREADABLE_MAX = 100  # likewise; further paths are only counted


class Part(NamedTuple):
    digest: Digest
    size: int


class FirstWrite(NamedTuple):
    """When a run first wrote a path, and whether one attempt has written it several times."""

    time_ns: int
    is_rewritten: bool = False


@dataclass(slots=True)
class Index:
    """One snapshot. Part numbers start at 1, and a snapshot keeps the numbers of the one that it continues."""

    mode: int = 0o755  # of the directory itself
    mtime_ns: int = 0
    parts: dict[int, Part] = field(default_factory=dict)
    packs: set[int] = field(default_factory=set)  # the parts that are tar archives
    layers: list[list[int]] = field(default_factory=list)  # the pages of each layer of the listing, oldest layer first
    rows: list[Any] = field(default_factory=list)  # the newest layer, parsed but not validated
    checkpoints: dict[str, int] = field(default_factory=dict)  # when each whole checkpoint was saved, in nanoseconds
    incomplete: set[str] = field(default_factory=set)  # checkpoints that their program never finished
    open_files: set[str] = field(default_factory=set)  # copied while a program had them open for writing
    continuous: set[str] = field(default_factory=set)  # files of a run whose changed pages are stored
    depths: dict[str, int] = field(default_factory=dict)  # of checkpoints, unless 0; see `protocol.runs.depths`
    trail: dict[str, FirstWrite] = field(default_factory=dict)  # see `node.capture.watch.trail`
    unreadable: dict[str, str] = field(default_factory=dict)  # why these paths are missing or outdated
    withheld: set[int] = field(default_factory=set)  # the parts with git-ignored files, which guests do not get
    knows_shards: bool = False  # a watch of 0.10.0 or later wrote it; see `node.commands.restore.misjudged_shards`

    def encode(self) -> bytes:
        fields = {
            "format": FORMAT,
            "mode": self.mode,
            "mtime_ns": self.mtime_ns,
            "parts": [[number, part.digest.hex(), part.size] for number, part in sorted(self.parts.items())],
            "packs": sorted(self.packs),
            "layers": self.layers,
            "rows": self.rows,
            "checkpoints": self.checkpoints,
            "incomplete": sorted(self.incomplete),
        }
        optional = {
            "open": sorted(self.open_files),
            "continuous": sorted(self.continuous),
            "depths": self.depths,
            "trail": self.trail,
            "unreadable": self.unreadable,
            "withheld": sorted(self.withheld & self.parts.keys()),
            "knows_shards": self.knows_shards,
        }
        fields |= {key: value for key, value in optional.items() if value}
        return json.dumps(fields, separators=(",", ":")).encode()


def parse_index(content: bytes) -> Index:
    """Parse an untrusted index, ignoring unknown fields. Raises InvalidSnapshotError."""
    try:
        fields = json.loads(content)
        if fields["format"] > FORMAT:
            error = InvalidSnapshotError("a newer release of spore wrote it; upgrade this node")
            error.code = Code.FORMAT_TOO_NEW
            raise error
        index = Index(
            fields["mode"],
            fields["mtime_ns"],
            {number: Part(bytes.fromhex(digest), size) for number, digest, size in fields["parts"]},
            set(fields["packs"]),
            [list(pages) for pages in fields["layers"]],
            list(fields["rows"]),
            dict(fields["checkpoints"].items()),
            set(fields["incomplete"]),
            set(fields.get("open", ())),
            set(fields.get("continuous", ())),
            depths=dict(fields.get("depths", {}).items()),
            trail={path: FirstWrite(*write) for path, write in fields.get("trail", {}).items()},
            unreadable=dict(fields.get("unreadable", {}).items()),
            withheld=set(fields.get("withheld", ())),
            knows_shards=fields.get("knows_shards") is True,
        )
        if _is_valid(index):
            return index
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        pass
    raise InvalidSnapshotError("its index is malformed")


def _is_valid(index: Index) -> bool:
    pages = [page for layer in index.layers for page in layer]
    return (
        is_number(index.mode, 0, 0o7777)
        and is_number(index.mtime_ns, -NUMBER_MAX)
        and all(is_number(n, 1) and len(p.digest) == DIGEST_BYTES and is_number(p.size) for n, p in index.parts.items())
        and index.parts.keys() >= {*pages, *index.packs, *index.withheld}
        and len(set(pages)) == len(pages)
        and all(is_number(saved_ns, -NUMBER_MAX) for saved_ns in index.checkpoints.values())
        and all(type(path) is str for path in (*index.incomplete, *index.open_files, *index.continuous))
        and all(map(is_number, index.depths.values()))
        and all(is_number(ns, -NUMBER_MAX) and type(is_rewritten) is bool for ns, is_rewritten in index.trail.values())
        and all(type(why) is str for why in index.unreadable.values())
    )
