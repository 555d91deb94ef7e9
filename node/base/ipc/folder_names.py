"""Converts between visible names, `<kind>/<path>`, and the record names of directories and of the parts of streams."""

import re
from typing import Any

from protocol.fleet import WATCH_KIND
from protocol.names import FOLDER_KIND, INDEX_KIND, PART_KIND, folder_name
from protocol.values import Record, State
from storage.manifest.manifest import Manifest

# Matches only at the start of a name, because a user's directory may be called `spore-folder` too.
_MARK = re.compile(rf"(?<![\w./~-]){FOLDER_KIND}/(?=[a-z])")
_PART = re.compile(rf"(?<![\w./~-])(?:{PART_KIND}|{INDEX_KIND})/([a-z].{{0,1024}}?)/[0-9a-f]{{16}}/[0-9a-f]{{8}}\b")


def record_name(manifest: Manifest, name: str) -> str:
    """Return the internal name of the newest file or directory artifact that users call `name`."""
    return record_names(manifest, name)[0]


def record_names(manifest: Manifest, name: str) -> list[str]:
    """Return the record names of the file and the directory that users call `name`, newest first.

    A trailing "/" prefers the directory. Deleted artifacts count only if none is live. An unknown name is returned as
    is, and that of a watched directory without its slash.
    """
    plain = name.rstrip("/")
    folder = current_record(manifest, folder_name(plain))
    file = None if folder is not None and name.endswith("/") else current_record(manifest, plain)
    found = [record for record in (file, folder) if record is not None]
    live = [record for record in found if record.state is State.LIVE]
    names = [record.name for record in sorted(live or found, key=lambda record: record.order, reverse=True)]
    return names or [plain if name.startswith(f"{WATCH_KIND}/") and name.count("/") > 1 else name]


def current_record(manifest: Manifest, name: str) -> Record | None:
    """Return the newest committed record of an internal name, which may be a tombstone."""
    return next(iter(manifest.versions(name)), None)


def shown(answer: Any) -> Any:
    """Replace every record name in a JSON value by its visible name, including names inside messages."""
    match answer:
        case str():
            return _MARK.sub("", _PART.sub(r"\1", answer))
        case dict():
            return {key: shown(value) for key, value in answer.items()}
        case list():
            return [shown(value) for value in answer]
    return answer


def names_folder(text: str) -> bool:
    """Whether a response may contain a record name that users must not see. Most do not, and need no conversion."""
    return "spore-" in text and any(f"{kind}/" in text for kind in (FOLDER_KIND, PART_KIND, INDEX_KIND))
