"""What is noted beside the copies outside the fleet: a line for each artifact whose bytes were verified there.

A line is JSON and has all that its record has, so that `spore adopt` brings back the same version, and whoever has
nothing but the copy can check it: `blake3` is what `b3sum` prints. A name that was removed from the fleet gets a line
that says so, `removed`; its files stay. An older release skips such lines.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass

from protocol.names import called, is_folder
from protocol.values import NO_DIGEST, Record, RecordKey, State

FILE = ".spore-verified"
DIGEST_CHARACTERS = 12  # enough to tell versions apart; the whole hash is compared anyway
NAME_BYTES_MAX = 255


def remote_name(record: Record) -> str:
    """Where an artifact lies below the storage's path: its name and the beginning of its digest. A folder is a tar."""
    suffix = f".{record.digest.hex()[:DIGEST_CHARACTERS]}" + ".tar" * is_folder(record.name)
    folder, _, last = called(record.name).rpartition("/")
    space = NAME_BYTES_MAX - len(suffix)
    while len(last.encode()) > space:
        last = last[:-1]
    return f"{folder}/{last}{suffix}"


@dataclass(frozen=True, slots=True)
class Notes:
    """What a run has to know of all the lines at one place."""

    noted: frozenset[RecordKey] = frozenset()
    names: frozenset[str] = frozenset()  # those that were not removed since


def summed(lines: Iterable[str]) -> Notes:
    """The lines of a file, of which there may be a million."""
    keys: set[RecordKey] = set()
    newest: dict[str, tuple[tuple[int, str], bool]] = {}
    for record in map(noted, lines):
        if record is not None:
            keys.add(record.key)
            said = (record.order, record.state is State.LIVE)
            newest[record.name] = max(said, newest.get(record.name, said))
    return Notes(frozenset(keys), frozenset(name for name, (_, lives) in newest.items() if lives))


def note(record: Record) -> str:
    """The line of a record."""
    if record.state is not State.LIVE:
        gone = {"name": record.name, "hlc": record.hlc, "origin": record.origin, "removed": True}
        return json.dumps(gone, ensure_ascii=False, separators=(",", ":"))
    facts = {
        "name": record.name,
        "size": record.size,
        "blake3": record.blake3.hex(),
        "digest": record.digest.hex(),
        "hlc": record.hlc,
        "origin": record.origin,
        "mode": record.mode,
        "meta": [list(pair) for pair in record.meta],
    }
    return json.dumps(facts, ensure_ascii=False, separators=(",", ":"))


def noted(line: str) -> Record | None:
    """The record of a line; None of a line that is none, such as one whose writing was cut short."""
    try:
        facts = json.loads(line)
        if "removed" in facts:
            name, hlc, origin = str(facts["name"]), int(facts["hlc"]), str(facts["origin"])
            return Record(name, hlc, origin, NO_DIGEST, NO_DIGEST, 0, state=State.DELETED)
        return Record(
            str(facts["name"]),
            int(facts["hlc"]),
            str(facts["origin"]),
            bytes.fromhex(facts["digest"]),
            bytes.fromhex(facts["blake3"]),
            int(facts["size"]),
            int(facts["mode"]),
            meta=tuple((str(key), value) for key, value in facts["meta"]),
        )
    except (ValueError, KeyError, TypeError):
        return None
