"""The index of an SSH backup: one JSON line per artifact that was verified on the backup host.

A line has the whole record, so that `spore adopt` restores the same version. Its `blake3` is the output of `b3sum`, so
the backup can be checked without spore. A deleted name keeps its files and gets a line with `removed`.
"""

import json
from collections.abc import Container, Iterable
from dataclasses import dataclass

from protocol.names import called, is_composite, is_folder
from protocol.values import NO_DIGEST, Record, RecordKey, State

FILE = ".spore-verified"
DIGEST_CHARACTERS = 12  # enough to distinguish versions; verification uses the whole hash
NAME_BYTES_MAX = 255
_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))


def remote_name(record: Record) -> str:
    """Return an artifact's path in the backup: its name and a digest prefix, plus `.tar` for a directory."""
    assert not is_composite(record.name), "a part must never be stored under the name of its stream"
    suffix = f".{record.digest.hex()[:DIGEST_CHARACTERS]}" + ".tar" * is_folder(record.name)
    folder, _, last = called(record.name).rpartition("/")
    space = NAME_BYTES_MAX - len(suffix)
    while len(last.encode()) > space:
        last = last[:-1]
    return f"{folder}/{last}{suffix}"


@dataclass(frozen=True, slots=True)
class IndexSummary:
    noted: frozenset[RecordKey] = frozenset()
    names: frozenset[str] = frozenset()  # the names that are not deleted
    selected: tuple[Record, ...] = ()  # all versions of the names that the caller has asked for


def summed(lines: Iterable[str], names: Container[str] = ()) -> IndexSummary:
    """Return the version keys and the undeleted names in a backup index, streaming up to a million lines."""
    keys: set[RecordKey] = set()
    newest: dict[str, tuple[tuple[int, str], bool]] = {}
    selected = []
    for record in map(noted, lines):
        if record is not None:
            keys.add(record.key)
            if record.state is State.LIVE and called(record.name) in names:
                selected.append(record)
            text = (record.order, record.state is State.LIVE)
            newest[record.name] = max(text, newest.get(record.name, text))
    return IndexSummary(
        frozenset(keys), frozenset(name for name, (_, lives) in newest.items() if lives), tuple(selected)
    )


def note(record: Record) -> str:
    """Format a record as an index line."""
    if record.state is not State.LIVE:
        gone = {"name": record.name, "hlc": record.hlc, "origin": record.origin, "removed": True}
        gone |= {"state": int(record.state), "meta": record.meta}  # they limit which versions it deletes
        return _ENCODER.encode(gone)
    facts = {
        "name": record.name,
        "size": record.size,
        "blake3": record.blake3.hex(),
        "digest": record.digest.hex(),
        "hlc": record.hlc,
        "origin": record.origin,
        "mode": record.mode,
        "meta": record.meta,
    }
    return _ENCODER.encode(facts)


def noted(line: str) -> Record | None:
    """Parse an index line. Return None if it is invalid, for example truncated."""
    try:
        facts = json.loads(line)
        meta = tuple((str(key), value) for key, value in facts.get("meta", ()))
        key = str(facts["name"]), int(facts["hlc"]), str(facts["origin"])
        if "removed" in facts:
            state = State(facts.get("state", State.DELETED))
            return Record(*key, NO_DIGEST, NO_DIGEST, 0, state=state, meta=meta)
        digest = bytes.fromhex(facts["digest"])
        plain_hash = bytes.fromhex(facts["blake3"])
        return Record(*key, digest, plain_hash, int(facts["size"]), int(facts["mode"]), meta=meta)
    except ValueError, KeyError, TypeError, AttributeError:
        return None
