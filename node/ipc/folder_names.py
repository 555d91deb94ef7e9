"""What users call a folder: `<kind>/<path>`, as if it were a file. Its record has a word before that, `spore-folder`,
which no answer shows and nobody has to type."""

from __future__ import annotations

import re
from typing import Any

from protocol.names import FOLDER_KIND, folder_name
from protocol.values import Record, State
from storage.manifest.manifest import Manifest

# At the beginning of a name, not inside one: a user may have a folder called so.
_MARK = re.compile(rf"(?<![\w./~-]){FOLDER_KIND}/(?=[a-z])")


def record_name(manifest: Manifest, name: str) -> str:
    """The name of the record that somebody means who types `name`: the newest artifact called so."""
    return record_names(manifest, name)[0]


def record_names(manifest: Manifest, name: str) -> list[str]:
    """Of all artifacts called `name`, the newest first: a file and a folder can be called the same, and only the folder
    is meant by a "/" at the end. Deleted ones count where nothing else is; `name` itself where nothing ever was."""
    plain = name.rstrip("/")
    folder = _newest(manifest, folder_name(plain))
    file = None if folder is not None and name.endswith("/") else _newest(manifest, plain)
    found = [record for record in (file, folder) if record is not None]
    live = [record for record in found if record.state is State.LIVE]
    return [record.name for record in sorted(live or found, key=lambda record: record.order, reverse=True)] or [name]


def _newest(manifest: Manifest, name: str) -> Record | None:
    return next(iter(manifest.versions(name)), None)


def shown(answer: Any) -> Any:
    """An answer as users read it: with every name as they call it, also inside a sentence."""
    match answer:
        case str():
            return _MARK.sub("", answer)
        case dict():
            return {key: shown(value) for key, value in answer.items()}
        case list():
            return [shown(value) for value in answer]
    return answer


def names_folder(text: str) -> bool:
    """Whether an encoded answer may name one: most do not, and pass as they are."""
    return f"{FOLDER_KIND}/" in text
