"""Converts between a directory's record name, `spore-folder/<kind>/<path>`, and its visible name, `<kind>/<path>`."""

from __future__ import annotations

import re
from typing import Any

from protocol.names import FOLDER_KIND, folder_name
from protocol.values import Record, State
from storage.manifest.manifest import Manifest

# Matches only at the start of a name, because a user's directory may be called `spore-folder` too.
_MARK = re.compile(rf"(?<![\w./~-]){FOLDER_KIND}/(?=[a-z])")


def record_name(manifest: Manifest, name: str) -> str:
    """Return the internal name of the newest file or directory artifact that users call `name`."""
    return record_names(manifest, name)[0]


def record_names(manifest: Manifest, name: str) -> list[str]:
    """Return the record names of the file and the directory that users call `name`, newest first.

    A trailing "/" prefers the directory. Deleted artifacts count only if none is live. An unknown name is returned as
    is.
    """
    plain = name.rstrip("/")
    folder = _newest(manifest, folder_name(plain))
    file = None if folder is not None and name.endswith("/") else _newest(manifest, plain)
    found = [record for record in (file, folder) if record is not None]
    live = [record for record in found if record.state is State.LIVE]
    return [record.name for record in sorted(live or found, key=lambda record: record.order, reverse=True)] or [name]


def _newest(manifest: Manifest, name: str) -> Record | None:
    return next(iter(manifest.versions(name)), None)


def shown(answer: Any) -> Any:
    """Strip the internal `spore-folder/` prefix from every name in a JSON value, including names inside messages."""
    match answer:
        case str():
            return _MARK.sub("", answer)
        case dict():
            return {key: shown(value) for key, value in answer.items()}
        case list():
            return [shown(value) for value in answer]
    return answer


def names_folder(text: str) -> bool:
    """Whether a response may contain the internal `spore-folder/` prefix. Most do not, and need no conversion."""
    return f"{FOLDER_KIND}/" in text
